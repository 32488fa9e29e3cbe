"""``JaxLearner``: connects a JAX training loop to a run."""

import logging
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import jax
import numpy as np

from decoupled_diloco.errors import conflict, invalid
from learner_client.checkpoint.registry import Registry
from learner_client.errors import some_of
from learner_client.integrations.jax.axes import describe_leaves
from learner_client.integrations.jax.buffers import TreeBuffers, name_buffers
from learner_client.integrations.jax.misplaced import CopyCheck, check_statistics
from learner_client.integrations.jax.parameters import TreeParameters
from learner_client.integrations.jax.shards import copy_first
from learner_client.integrations.jax.state import PrivateState, TreeRegistry, TreeState
from learner_client.integrations.jax.trees import PyTree, Tree
from learner_client.learner import Learner
from learner_client.session import Session

_LOG: Final = logging.getLogger("learner_client")
_TORCH_ONLY: Final = {
    "optimizer": "pass its state as opt_state",
    "inner_state": "put it into opt_state",
    "tokens_per_step": "pass num_tokens to step",
    "scheduler": "compute the rate from learner.progress",
    "scheduler_steps": "compute the rate from learner.progress",
    "embedding_names": "declare a table as axes={NAME: 'lookup out'}",
    "frozen_weights": "leave frozen leaves out of params",
    "weight_copies": "pass the master weights as params",
    "check_updates": "leave it out",
}

_LOOK_EVERY_S: Final = 0.05
"""A look lists all arrays of the process, and holds the GIL meanwhile."""


class NewArrays:
    """Notices the results of computations. A compiled function leaves no frame on the stack."""

    def __init__(self) -> None:
        self._seen = weakref.WeakValueDictionary[int, jax.Array]()
        self._next_look_at = 0.0

    def have_appeared(self) -> bool:
        """Whether an array exists that did not at the last look."""
        if time.monotonic() < self._next_look_at:
            return False
        new = {id(x): x for x in jax.live_arrays() if id(x) not in self._seen}
        self._seen.update(new)
        self._next_look_at = time.monotonic() + _LOOK_EVERY_S
        return bool(new)


class JaxLearner(Learner):
    """A ``Learner`` for pytrees, which one process may shard over any of its devices.

    ::

        with JaxLearner(params, opt_state) as learner:
            params, opt_state = learner.state
            for batch in learner.batches(loader):
                params, opt_state, loss = train_step(params, opt_state, batch)
                params, opt_state = learner.step(params, opt_state, num_tokens=4096, loss=loss)

    After a complete run, `params` and `buffers` are the run's final ones. If they are dicts or
    ``nnx.State``, so are those that the last `step` has returned.

    If ``buffers`` or ``private`` are given, they follow ``opt_state`` in `state` and in `step`.

    The learner never changes or donates an array. It returns new ones with the same dtypes,
    shardings, kinds of memory and layouts, which the loop may donate. A leaf's name is its path,
    such as ``mlp.up.kernel``.

    Args:
        params: a pytree of the trained arrays.
        opt_state: a pytree of arrays and numbers, such as optax's state. It is saved, and sent to
            recovering peers, but never merged. The learner keeps its own random keys in it, and the
            script's values of the injected hyperparameters that training has not changed.
        buffers: a pytree of arrays that are learned without gradients, such as Flax's
            ``batch_stats``. It is averaged over the learners once per full sync, and exported.
            ``merged_buffers`` may narrow the averaging to some of its leaves.
        private: a pytree of arrays and numbers that only this learner's own checkpoints give back,
            such as random keys and averaged weights.
        axes: the axes of the leaves that match each shell-style pattern; the first match counts.
            Give one word for each axis: ``in`` and ``out`` for a layer's inputs and outputs,
            ``lookup`` and ``out`` for an embedding, and ``stack`` for layers or experts. The single
            word ``vector`` declares a leaf without matrices. By default, a ``kernel`` of two axes
            is ``in out``, an ``embedding`` of two is ``lookup out``, and all else is a vector.
        tied: a second name for each embedding that is also the output layer, such as
            ``{"embed.embedding": "head.weight"}``. The outer optimizer then treats it as dense.
        rename: returns the name of a leaf in the PyTorch model of a mixed fleet. Exports then
            have that model's names and shapes.
        options: as for ``Learner``, except for those that describe a PyTorch model or optimizer.

    Raises:
        UsageError: an argument is invalid, batch statistics are not in ``buffers``, or the JAX job
            has several processes.
    """

    def __init__(
        self,
        params: PyTree,
        opt_state: PyTree,
        *,
        buffers: PyTree = None,
        private: PyTree = None,
        axes: Mapping[str, str] | None = None,
        tied: Mapping[str, str] | None = None,
        rename: Callable[[str], str] | None = None,
        **options: Any,  # noqa: ANN401 - those of Learner
    ) -> None:
        for name, remedy in _TORCH_ONLY.items():
            if name in options:
                raise conflict(f"{name} is for PyTorch; {remedy}")
        self._params = Tree("params", params)
        forms = describe_leaves(self._params.leaves, axes, tied, rename)
        self._inner = TreeState(opt_state, self._params)
        self._buffers = Tree("buffers", buffers)
        self._private = PrivateState(private, self._params)
        optional = (self._buffers, buffers), (self._private.tree, private)
        self._trees = [self._params, self._inner.tree, *(x for x, y in optional if y is not None)]
        averaged = None
        if names := name_buffers(self._buffers, rename, {form.spec.name for form in forms}):
            averaged = TreeBuffers(self._buffers, names)
            if options.get("merged_buffers") is None:
                options["merged_buffers"] = "*"
        elif options.get("merged_buffers"):
            raise conflict(
                "merged_buffers selects among buffers, which is empty; pass the leaves to average "
                "there, as in buffers=variables['batch_stats']"
            )
        local = self._inner, self._private
        check_statistics(self._params, [each.tree for each in local], self._buffers, axes or ())
        copies = ((each.tree, mirror) for each in local for mirror in each.copies.values())
        self._copy_check = CopyCheck(self._params, copies)
        self._parameters = TreeParameters(
            self._params, forms, self._inner, averaged, self._copy_check
        )
        self._counts_by_step: list[dict[str, int]] = []
        self._late_tokens = _LateNumber("num_tokens")
        self._late_loss = _LateNumber("loss")
        self._previous_step_marker: jax.Array | None = None
        super().__init__(self._parameters, inner_state=self._inner, **options)
        self._watchdog.has_computed = NewArrays().have_appeared
        if unknown := [form.name for form in forms if not form.is_known]:
            _LOG.warning(
                "the axes of %s are not declared, so the outer optimizer takes them for vectors, "
                "which may cost loss; pass axes={PATTERN: 'in out'}, with one word for each "
                "axis, or 'vector'",
                some_of(unknown),
            )

    @property
    def params(self) -> PyTree:
        """The newest parameters."""
        return self._params.take()

    @property
    def opt_state(self) -> PyTree:
        """The optimizer's newest state."""
        return self._inner.tree.take()

    @property
    def buffers(self) -> PyTree:
        """The newest buffers; None if the learner has none."""
        return self._buffers.take()

    @property
    def private(self) -> PyTree:
        """The newest private state; None if the learner has none."""
        return self._private.tree.take()

    @property
    def state(self) -> Iterable[PyTree]:
        """Unpacks into `params` and `opt_state`, and then `buffers` and `private` if they exist.

        Take them after entering, ``wait_synced`` and ``adopt_published``, which replace arrays.
        """
        return _State(self._trees)

    def step(  # type: ignore[override]
        self,
        params: PyTree,
        opt_state: PyTree,
        *others: PyTree,
        num_tokens: int | jax.Array,
        loss: float | jax.Array | None = None,
        num_samples: int | None = None,
    ) -> Iterable[PyTree]:
        """Ends an inner step as ``Learner.step`` does. Call it outside ``jit``.

        It waits until the devices have finished the previous step, but not this one. A loss or a
        count of tokens that is an array is therefore reported one step later.

        The trees are the results of the step, with ``buffers`` and ``private`` if the learner has
        them. The other arguments are those of ``Learner.step``.

        Returns:
            The `state` on which the loop must continue, with the fleet's updates in it.

        Raises:
            UsageError: the loop has not taken the newest `state`, the trees have changed their
                form, their arrays have been donated, or the step undoes the updates.
            DilocoError: as ``Learner.step``.
        """
        values = (params, opt_state, *others)
        if len(values) != len(self._trees):
            raise conflict(
                f"learner.step got {len(values)} trees; pass those that the learner was made with: "
                + ", ".join(tree.label for tree in self._trees)
            )
        for tree, value in zip(self._trees, values, strict=True):
            tree.accept(value)
        self._parameters.check_leaves()
        if not self._options.is_local:
            self._copy_check.on_step(is_restarted=self._position.joined.local_step > 0)
        self._check_step_counts()
        # Otherwise the host would run ahead, and report steps that no device has taken.
        jax.block_until_ready(self._previous_step_marker)
        self._previous_step_marker = copy_first(next(iter(self._params.leaves.values())))
        known_tokens = self._late_tokens.read(num_tokens)
        self._loss = self._late_loss.read(self._loss if loss is None else loss)
        super().step(
            # The first array has no predecessor to report, so that step waits for its value.
            num_tokens=int(num_tokens if known_tokens is None else known_tokens),
            num_samples=num_samples,
        )
        return self.state

    def _check_step_counts(self) -> None:
        """Warns if the second call of `step` covers several of the optimizer's steps."""
        if len(self._counts_by_step) == 2:
            return
        counts = {
            name: np.asarray(x).max(initial=0).item() for name, x in self._inner.counts.items()
        }
        self._counts_by_step.append(counts)
        moves = (count - self._counts_by_step[0][name] for name, count in counts.items())
        if (num_steps := min((x for x in moves if x > 0), default=1)) > 1:
            _LOG.warning(
                "the optimizer takes %d steps for each call of learner.step, as under lax.scan, "
                "but the run counts one; divide sync_interval by that number to merge as often",
                num_steps,
            )

    def _begin(self, entered_at: float) -> None:
        """Compiles the reads and writes of all fragments, once the leader has sent their layout."""
        layout = self._root.exchange.layout
        try:
            # Steps that compile would miss their rounds, and their work would be discarded.
            self._parameters.compile_copies(layout.fragments)
        except BaseException:
            self.close("gave up joining")
            raise
        super()._begin(entered_at)

    def _adopt_final(self) -> None:
        # A loop may have ended between a donation and `step`.
        if not any(tree.is_deleted for tree in self._trees):
            super()._adopt_final()
            self._params.refill()
            self._buffers.refill()

    def _adopt_met(self) -> None:
        super()._adopt_met()
        self._params.refill()
        self._buffers.refill()

    def _adopt_if_complete(self) -> None:
        if self.finished:  # The script cannot change the learner's arrays.
            self._adopt_final()

    def _create_registry(self, *_: object) -> Registry:
        stateful = self._options.stateful
        return TreeRegistry(self._trees, self._inner, self._private, stateful, self._position)

    def _call[T](self, name: str, work: Callable[[Session], T]) -> T:
        self._params.check_alive()
        return super()._call(name, work)


class _State:
    """Unpacks into the learner's trees, and only then counts them as taken.

    Unlike a tuple, it thus lets the learner notice a loop that drops the result of ``step``.
    """

    def __init__(self, trees: Sequence[Tree]) -> None:
        self._trees = trees

    def __iter__(self) -> Iterator[PyTree]:
        return iter([tree.take() for tree in self._trees])


class _LateNumber:
    """A number that a loop gives once per step, and that a device may have yet to compute."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._pending: jax.Array | None = None

    def read(self, value: float | jax.Array | None) -> float | None:
        """Returns a plain number at once, and an array's value one call later, to avoid a wait.

        For an array or None, the result is the value of the previous call's array, or None if that
        call had none.
        """
        earlier = self._pending
        self._pending = None
        if isinstance(value, jax.Array):
            if value.size != 1:
                raise invalid(f"{self._name} has shape {value.shape}; reduce it to one number")
            self._pending = copy_first(value)
            self._pending.copy_to_host_async()
        elif value is not None:
            return float(value)
        return None if earlier is None else float(earlier.item())
