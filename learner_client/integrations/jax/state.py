"""Brings pytrees into checkpoints and snapshots, and the optimizer's to recovering peers.

Each of a learner's trees is one of the four kinds of state in `checkpoint.registry`: ``params`` is
merged, ``buffers`` is averaged, ``opt_state`` is shareable, and ``private`` is private.
"""

import contextlib
import logging
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, Final

import jax
import jax.numpy as jnp
import numpy as np
import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError, invalid
from decoupled_diloco.storage.locations import Location
from learner_client.checkpoint.outline import Tensors
from learner_client.checkpoint.registry import Extent, Registry
from learner_client.checkpoint.stateful import Stateful
from learner_client.checkpoint.training_state import OBJECT_MARK, TrainingState
from learner_client.core.progress import note_progress
from learner_client.data.position import DataPosition
from learner_client.errors import some_of
from learner_client.integrations.jax.shards import read_sample, shift
from learner_client.integrations.jax.trees import Leaf, PyTree, Tree, convert_like, is_key, to_torch
from learner_client.model.inner_state import ALLOWS_INFINITY, has_nan, is_finite
from learner_client.model.safetensors_io import NotedTensors, noted, notes_of

_LOG: Final = logging.getLogger("learner_client")
_HYPERPARAMETER: Final = re.compile(r"(?:^|\.)hyperparams\.")
"""Matches the leaves in which ``optax.inject_hyperparams`` keeps an optimizer's arguments."""
_GIVEN: Final = "hyperparameters"
"""The key of the notes that has the values of those leaves in the saving script."""
_MAX_REMEMBERED: Final = 1024
"""The elements of the largest leaf whose first value is kept on the host, for a repair."""

ANCHORS: Final = {
    "COCOBState": "init_particles",
    "MadgradState": "x0",
    "MechanicState": "x0",
    "SAMState": "cache",
}
"""The field that holds the anchor, by the class of optax's state."""
ORIGINS: Final = {
    "DoGState": "init_params",
    "DoWGState": "init_params",
    "ProdigyState": "params0",
}
"""Likewise for the origin."""

Mirrors = dict[str, dict[str, str]]
"""For the path of each mirror, the name of each leaf's parameter by the leaf's own name."""


class _LocalTree:
    """A tree that the run does not hold, so that no published copy can repair it after NaN.

    Attributes:
        copies: the mirrors that began as the weights, and whose purpose is unknown.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a leaf that is no array and no number.
    """

    def __init__(self, label: str, value: PyTree, params: Tree | None, remedy: str) -> None:
        self.tree = Tree(label, value)
        leaves = self.tree.leaves
        for leaf in leaves.values():
            if not isinstance(leaf, jax.Array | np.ndarray | np.generic | int | float):
                raise invalid(
                    f"{label} holds a {type(leaf).__name__}, which cannot be saved; {remedy}"
                )
        self._params = Tree("params", {}) if params is None else params
        self._mirrors = find_mirrors(leaves, self._params.leaves)
        self._parameter_of = {k: x for mirror in self._mirrors.values() for k, x in mirror.items()}
        self.copies = {
            path: mirror
            for path, mirror in self._mirrors.items()
            if holds_weights(mirror, leaves, self._params.leaves)
        }
        self._first = {
            name: to_torch(leaf)
            for name, leaf in leaves.items()
            if name not in self._parameter_of and np.size(leaf) <= _MAX_REMEMBERED
        }

    def _reset(self, name: str, values: torch.Tensor) -> None:
        self.tree.replace(name, convert_like(self.tree.leaves[name], values))

    def _reset_to_weights(self, names: Collection[str]) -> None:
        for name in names:
            self._reset(name, to_torch(self._params.leaves[self._parameter_of[name]]))


class PrivateState(_LocalTree):
    """The tree that only this learner's own files hold, such as random keys or averaged weights."""

    def __init__(self, value: PyTree, params: Tree) -> None:
        super().__init__("private", value, params, "pass only arrays and numbers")

    def repair(self) -> None:
        """Sets broken copies of the weights to the weights, and small leaves back to their start.

        Nothing is zeroed, and only in a copy of the weights does infinity count as broken.
        """
        leaves = self.tree.leaves
        copies = [name for name in self._parameter_of if _has(leaves[name], _is_not_finite)]
        self._reset_to_weights(copies)
        others = [name for name, leaf in leaves.items() if _has(leaf, jnp.isnan)]
        small = [name for name in others if name in self._first]
        for name in small:
            self._reset(name, self._first[name])
        outcomes = {
            "begin again at the published weights": copies,
            "are back at their first values": small,
            "stay so, until the script resets them": [x for x in others if x not in small],
        }
        for outcome, names in outcomes.items():
            if names:
                _LOG.warning("the private leaves %s held NaN, and %s", some_of(names), outcome)


class TreeState(_LocalTree):
    """The ``InnerState`` of an optax optimizer, or of any other pytree of arrays and numbers.

    With ``params``, the state follows their updates.

    Raises:
        UsageError: ``CONFIG_INVALID`` for any other leaf, and for a schedule-free optimizer.
    """

    def __init__(self, opt_state: PyTree, params: Tree | None = None) -> None:
        if any(map(_is_schedule_free, jax.tree.leaves(opt_state, is_leaf=_is_schedule_free))):
            raise invalid(
                "a schedule-free optimizer keeps weights in its state, which the fleet's "
                "updates would not reach; use another, with a schedule over learner.progress"
            )
        super().__init__(
            "opt_state", opt_state, params, "pass the result of optimizer.init(params)"
        )
        anchors = self._mirrors.keys() & find_fields(opt_state, ANCHORS)
        self._anchors: dict[str, list[str]] = {}
        for path in anchors:
            for name, parameter in self._mirrors[path].items():
                self._anchors.setdefault(parameter, []).append(name)
        known = {*anchors, *find_fields(opt_state, ORIGINS)}
        self.copies = {path: each for path, each in self.copies.items() if path not in known}
        self._copies = {name for mirror in self.copies.values() for name in mirror}
        self._given = {k: x for k, x in self._first.items() if _HYPERPARAMETER.search(k)}

    @property
    def counts(self) -> dict[str, Leaf]:
        """The step counts of optax's transformations, by name."""
        return {k: x for k, x in self.tree.leaves.items() if k.rpartition(".")[2] == "count"}

    def capture(self) -> Tensors:
        """Returns a copy of each leaf on the host, by name."""
        given = {name: values.tolist() for name, values in self._given.items()}
        return noted(self.tree.copy_to_host(), {_GIVEN: given, ALLOWS_INFINITY: True})

    def restore(self, state: Mapping[str, torch.Tensor]) -> None:
        """Loads a result of `capture`. If it does not fit or holds NaN, nothing changes.

        An injected hyperparameter that training has not changed stays this script's.
        """
        self.tree.check_fit(state)
        for key, values in state.items():
            note_progress()
            if has_nan(values):
                raise UsageError(Reason.NON_FINITE, f"state {key} is NaN")
        self.tree.load(state)
        self._keep_hyperparameters(notes_of(state).get(_GIVEN, {}))

    @contextlib.contextmanager
    def keeping_keys(self) -> Iterator[None]:
        """Undoes the block's changes to random keys, which are private wherever they lie."""
        keys = {name: x for name, x in self.tree.leaves.items() if is_key(x) or _is_raw_key(x)}
        try:
            yield
        finally:
            self.tree.leaves.update(keys)

    def shift_anchors(
        self, parameter: str, before: jax.Array, after: jax.Array
    ) -> dict[str, jax.Array]:
        """Returns a parameter's anchors by name, moved as far as an update has moved it."""
        names = self._anchors.get(parameter, ())
        return {name: shift(self.tree.leaves[name], before, after) for name in names}

    def repair(self) -> None:
        """Starts the leaves that are not finite anew, unless they began with infinity.

        The nearest step count begins again too, or Adam's bias correction would not fit the zeros.
        So do the parameter's anchors, or an optimizer without its sums would return to them.
        """
        leaves = self.tree.leaves
        broken = {name for name, leaf in leaves.items() if _has(leaf, self._fault_of(name))}
        parameters = {self._parameter_of[name] for name in broken & self._parameter_of.keys()}
        copies = broken & self._copies | {x for k in parameters for x in self._anchors.get(k, ())}
        self._reset_to_weights(copies)
        counts = list(self.counts)
        for name in broken - copies:
            first = self._first.get(name, _zeros_like(leaves[name]))
            self._reset(name, first.masked_fill(first.isnan(), 0))
            enclosing_counts = (x for x in counts if name.startswith(x.removesuffix("count")))
            if count := max(enclosing_counts, key=len, default=None):
                self._reset(count, _zeros_like(leaves[count]))
        if broken:
            paths = (path for path, mirror in self._mirrors.items() if broken & mirror.keys())
            names = sorted({*paths, *broken - self._parameter_of.keys()})
            _LOG.warning("opt_state was not finite at %s, which begin anew", some_of(names))

    def _fault_of(self, name: str) -> Callable[[Leaf], jax.Array]:
        began_infinite = name in self._first and not is_finite(self._first[name])
        return jnp.isnan if began_infinite else _is_not_finite

    def _keep_hyperparameters(self, given_there: Mapping[str, Any]) -> None:
        """Takes the script's values, where the restored ones are just those of the other script."""
        for name, given in self._given.items():
            restored = to_torch(self.tree.leaves[name]).tolist()
            schedule = name.replace("hyperparams.", "hyperparams_states.") + "."
            if restored == given_there.get(name):
                self._reset(name, given)
            elif given.tolist() not in (restored, given_there.get(name)) and not any(
                other.startswith(schedule) for other in self.tree.leaves
            ):
                _LOG.warning(
                    "opt_state.%s is %s in the restored state, which replaces the script's %s; "
                    "to change it, set it after `params, opt_state = learner.state`",
                    name,
                    restored,
                    given.tolist(),
                )


class TreeRegistry(Registry):
    """Collects a checkpoint's contents from pytrees. Files hold whole leaves, for any sharding."""

    def __init__(
        self,
        trees: Sequence[Tree],
        state: TreeState,
        private: PrivateState,
        stateful: Mapping[str, Stateful] | None,
        position: DataPosition,
    ) -> None:
        """``trees`` are those of ``params``, ``opt_state``, and any others, in this order."""
        # The base class gets an empty model. `_copy` and `restore` handle the other trees instead.
        super().__init__(nn.Module(), state, stateful, position, None)
        self._trees = trees
        self._params, _, *self._others = trees
        self._state = state
        self._private = private

    @property
    def is_stateless(self) -> bool:
        """Whether the optimizer keeps no state."""
        return not self._state.tree.leaves

    @property
    def can_capture(self) -> bool:
        """False, with a warning, if the loop has ended between a donation and ``step``."""
        if is_deleted := any(tree.is_deleted for tree in self._trees):
            _LOG.warning(
                "no last checkpoint is written, because the learner's arrays have been donated; "
                "call learner.step before leaving the loop"
            )
        return not is_deleted

    def repair(self) -> None:
        """Resets the leaves that a step with NaN has spoiled."""
        super().repair()
        self._private.repair()

    def restore(self, main: TrainingState, path: Location, extent: Extent) -> None:
        """Loads a checkpoint. With the extent "published", the trees stay as they are."""
        self._params.check_fit({k: x for k, x in main.model.items() if not _is_of_others(k)})
        with contextlib.nullcontext() if extent == "all" else self._state.keeping_keys():
            super().restore(main, path, extent)
        if extent == "published":
            return
        self._params.load(main.model)
        # A script may gain or lose such a leaf, which must not cost it the optimizer's state.
        for tree in () if extent == "optimizer" else self._others:
            if unfit := tree.load(main.model):
                self.objects.problems.add(
                    f"{some_of(unfit)} are not restored: the checkpoint has none of that shape"
                )

    def take(self, received: NotedTensors) -> None:
        """Restores a peer's state, without its random keys."""
        with self._state.keeping_keys():
            super().take(received)

    def _prepared(self, state: Tensors, **_: bool) -> Callable[[], None]:
        """Leaves the checks to `TreeState.restore`, which allows infinity."""
        return super()._prepared(state, is_checked=False)

    def _copy(self, model: Tensors, inner: Tensors, extra: Tensors) -> TrainingState:
        """Adds the other trees to the host copy from which a checkpoint is written."""
        state = super()._copy(model, inner, extra)
        for tree in (self._params, *self._others):
            state.model.update(tree.copy_to_host())
        return state

    def _copied_sizes(self, merged: Collection[str]) -> dict[str, int]:
        """Returns the bytes that a checkpoint copies to the host, which are all whole trees."""
        return {
            tree.label: sum(getattr(leaf, "nbytes", 0) for leaf in tree.leaves.values())
            for tree in self._trees
        }


def _is_of_others(key: str) -> bool:
    """Whether a file's tensor belongs to an optional tree, or to an object in ``stateful``."""
    return key.startswith(("buffers.", "private.", OBJECT_MARK))


def _is_schedule_free(node: object) -> bool:
    return type(node).__name__ == "ScheduleFreeState"


def _is_raw_key(leaf: Leaf) -> bool:
    """Whether a leaf has the form of ``jax.random.PRNGKey``, or of several such keys."""
    return getattr(leaf, "dtype", None) == np.uint32 and leaf.shape[-1:] == (2,)


def _has(leaf: Leaf, fault: Callable[[Leaf], jax.Array]) -> bool:
    is_inexact = not is_key(leaf) and jnp.issubdtype(jnp.result_type(leaf), jnp.inexact)
    return bool(is_inexact and fault(leaf).any())


def _is_not_finite(leaf: Leaf) -> jax.Array:
    return ~jnp.isfinite(leaf)


def _zeros_like(leaf: Leaf) -> torch.Tensor:
    return torch.zeros(np.shape(leaf), device="cpu")


# Finds the parts of a pytree that *mirror* the parameters: they have their names and shapes.
#
# Adam's moments are mirrors, and so are copies of the weights. An *anchor* is a copy from which an
# optimizer computes the weights, so it must move with the fleet's updates. An *origin* is a copy
# from which an optimizer measures how far the weights have moved, so it must stay in place.


def find_mirrors(leaves: Mapping[str, Leaf], params: Mapping[str, jax.Array]) -> Mirrors:
    """Matches each floating-point array with the parameter whose name its own ends in."""
    mirrors: Mirrors = {}
    for name, leaf in leaves.items():
        if not isinstance(leaf, jax.Array) or not jnp.issubdtype(leaf.dtype, jnp.floating):
            continue
        parts = name.split(".")
        for start in range(len(parts)):
            ending = ".".join(parts[start:])
            if ending in params and params[ending].shape == leaf.shape:
                mirrors.setdefault(".".join(parts[:start]), {})[name] = ending
                break
    return mirrors


def find_fields(state: PyTree, fields: Mapping[str, str], prefix: str = "") -> Iterator[str]:
    """Yields the paths of the `ANCHORS` or `ORIGINS` in optax's state, also inside wrappers."""

    def has_field(node: object) -> bool:
        return type(node).__name__ in fields

    for path, node in jax.tree.leaves_with_path(state, is_leaf=has_field):
        if has_field(node):
            inside = prefix + "".join(f"{jax.tree_util.keystr((x,), simple=True)}." for x in path)
            yield inside + fields[type(node).__name__]
            yield from find_fields(node._asdict(), fields, inside)


def holds_weights(
    mirror: Mapping[str, str], leaves: Mapping[str, Leaf], params: Mapping[str, jax.Array]
) -> bool:
    """Whether a mirror equals the parameters, judged by a sample of the largest that is not 0."""
    for name in sorted(mirror, key=lambda name: -leaves[name].size):
        parameter = params[mirror[name]]
        if (weights := read_sample(parameter)).any():
            narrow = min(parameter.dtype, leaves[name].dtype, key=lambda dtype: dtype.itemsize)
            return np.array_equal(read_sample(leaves[name]).astype(narrow), weights.astype(narrow))
    return False
