"""Notices that the script has replaced the weights, and recognizes a stale checkpoint.

A learner pushes the difference between its weights and the published copy. If the script loads an
old checkpoint after joining, that difference undoes the training of the whole fleet.

This guess samples a few weights before and after each optimizer step, and around each write of
published values. The samples predict the *expected* weights, with which the next step should begin.
If the step begins with other weights, the script has changed them.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
import threading
import time
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from decoupled_diloco.errors import Reason
from learner_client.automatic.bases import UpdateGuess
from learner_client.model.captures import Veto
from learner_client.model.devices import LateCopy, is_capturing
from learner_client.model.parameters import ModuleParameters
from learner_client.model.regions import Regions
from learner_client.model.tensors import NUM_SPREAD, local_tensor, spread_elements
from learner_client.model.views import View, is_source
from learner_client.model.weight_copies import WeightCopies
from learner_client.services.script import Script

_NUM_TENSORS: Final = 6
_ROUNDING: Final = 2.0**-8
"""Relative change that a round trip through bf16 can cause."""
_MAX_UNHASHED: Final = 128
"""Samples that are hashed together, which is faster."""
_NUM_AT_JOIN: Final = 4096
"""Elements of a tensor that are compared before the first step. Few change sign in fine-tuning."""
_POLL_S: Final = 0.002

_UNDONE_WARNING: Final = (
    "the script replaced the weights after joining, which would set the fleet back, so the "
    "published copy was restored; load checkpoints before entering the learner, or pass "
    "check_updates=False if the change is intended"
)
_KEPT_WARNING: Final = (
    "the script changed the weights between two steps; this change and later ones are kept, and "
    "reach the fleet. If it loaded a checkpoint, that sets the fleet back: load it before entering "
    'the learner, or pass check_updates="strict" to have such changes undone'
)
_NOT_SAVED_WARNING: Final = (
    "the weights have changed since the last optimizer step, as when averaged ones are swapped in, "
    "so a restart discards the local progress in the last checkpoint; change them after the with "
    "block, or pass check_updates=False if they are to reach the fleet"
)


class StaleWeights(UpdateGuess):
    """Discards the local progress when a `ReplacementCheck` finds a stale checkpoint in it."""

    name = "stale_weights"

    def __init__(self, script: Script) -> None:
        super().__init__(script)
        self._check = ReplacementCheck([])
        self._watch = contextlib.ExitStack()

    def attach(self, parameters: ModuleParameters, saved: WeightCopies | None) -> None:
        """Chooses the weights to follow. In local mode, there is no fleet to set back."""
        if self.script.options.is_local:
            return
        super().attach(parameters, saved)
        if self.parameters is None:
            return

        def find_master(parameter: Tensor) -> Tensor | None:
            return parameters.copies.of(parameter).master if parameter.dtype.itemsize < 4 else None

        named = parameters.named.values()
        self._check = ReplacementCheck(
            [x for x in named if x.requires_grad and is_source(x)],
            [x for x in named if not x.requires_grad and parameters.frozen_weights != "local"],
            find_master,
            is_strict=self.script.options.check_updates == "strict",
            warn=functools.partial(self.warn, Reason.WEIGHTS_REPLACED),
        )

    def on_join(self) -> None:
        """Takes the present weights as the fleet's, and hooks all optimizers."""
        if self.parameters is not None and (session := self.script.session) is not None:
            # Until the first full sync, all learners may still be loading the run's first weights.
            is_trained = session.view.global_step >= len(session.status.versions)
            self._watch.enter_context(self._check.watching(is_trained=is_trained))

    def around_write(
        self, fragment: int, regions: Regions
    ) -> contextlib.AbstractContextManager[None]:
        """Keeps the learner's own write from counting as a change by the script."""
        return self._check.own_write(regions.parameters)

    def on_step(self) -> None:
        """Judges this step, or on a device the last one."""
        if self._check.were_replaced() and self.script.session is not None:
            self.script.session.discard_progress()

    def pending_veto(self) -> Veto | None:
        """Returns a test of whether a copy made now is stale and must not be pushed, or None."""
        return self._check.doubt()

    def distrusts_weights(self) -> bool:
        """Whether the weights have changed since the last step, which a restart must not push."""
        have_changed = self._check.have_changed()
        session = self.script.session
        if have_changed and session is not None and not session.view.finished:
            self.warn(Reason.WEIGHTS_REPLACED, _NOT_SAVED_WARNING)
        return have_changed

    def on_leave(self) -> None:
        """Removes the hook."""
        self._watch.close()


class _Change(Enum):
    """What a script has done to the weights between two steps."""

    SMALL = auto()
    REPLACED = auto()
    STALE = auto()


class _Sample:
    """Elements of several tensors, on their way to the host."""

    def __init__(self, parts: Sequence[Tensor]) -> None:
        self.sizes = [x.numel() for x in parts]
        self.is_late = not all(x.is_cpu for x in parts)
        if self.is_late:
            self.copy = LateCopy(parts)
        else:
            self.values = torch.cat(list(parts)).float()

    @functools.cached_property
    def values(self) -> Tensor:
        """The elements as one fp32 vector on the CPU. It waits until they have arrived."""
        return torch.cat(self.copy.result()).float()


class _Step:
    """The samples around an optimizer's step, judged by the first thread that needs the result."""

    def __init__(self, before: _Sample, after: _Sample, judge: Callable[[_Step], _Change]) -> None:
        self.before = before
        self.after = after
        self._judge = judge
        self._lock = threading.Lock()
        self._change: _Change | None = None

    def change(self) -> _Change:
        """Returns what the script has done before this step."""
        with self._lock:
            self._change = self._change or self._judge(self)
            return self._change

    def is_stale(self) -> bool:
        """Whether the step began with stale weights. It sleeps until the device has taken it."""
        while not self.after.copy.is_ready():
            time.sleep(_POLL_S)
        return self.change() is _Change.STALE


class ReplacementCheck:
    """Follows a few hundred weights, and remembers a hash of every state that they have had.

    A tensor was *replaced* if most of it moved further before the optimizer's step than twice that
    step. That alone gives a warning. It is a *stale checkpoint* only if the weights are those of a
    remembered state, and the fleet has updated most of them since. The states of earlier processes
    are not remembered, so `_is_another_model` decides before the first step in a trained run.

    On an accelerator, a step is judged at the next boundary, when its samples have arrived. A push
    of that step's copies asks `doubt` first, so stale weights never leave the learner.

    Args:
        trained: the trained parameters.
        frozen: other parameters. They must be as they were at the join, because a script that
            merges an adapter into them may reset the adapter to its first values.
        master_of: returns a parameter's master weights, if it has any. Those are followed instead.
        is_strict: whether every replacement is to be undone.
        warn: takes a warning, on the training thread.
    """

    def __init__(
        self,
        trained: Sequence[Tensor],
        frozen: Sequence[Tensor] = (),
        master_of: Callable[[Tensor], Tensor | None] = lambda _: None,
        *,
        is_strict: bool = False,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        held = [x for x in trained if local_tensor(x).numel()]
        held = [x for x in held if x.device == held[0].device]
        # An odd stride meets both weights and biases, which tend to alternate.
        self._followed = held[: -1 : math.ceil(len(held) / _NUM_TENSORS) | 1] + held[-1:]
        self._frozen = frozen
        self._frozen_at_join = b""
        self._master_of = master_of
        self._is_strict = is_strict
        self._history = _History()
        self._training_thread = threading.get_ident()
        self._steps_followed: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._expected: Tensor | None = None
        self._before_step: _Sample | None = None
        self._step: _Step | None = None
        self._at_boundary: _Sample | None = None
        self._writes: list[tuple[_Sample, _Sample]] = []
        self._at_join: _Sample | None = None
        self._at_first_step: _Sample | None = None
        self._warn = warn
        self._has_warned_of_change = False

    @contextlib.contextmanager
    def watching(self, *, is_trained: bool = False) -> Iterator[None]:
        """Takes the present weights as the fleet's, and sees optimizers step until the block ends.

        Args:
            is_trained: whether the run has learned something that a checkpoint could set back.
        """
        if self._followed:
            self._expected = self._sample().values
            self._frozen_at_join = self._sample_frozen()
            self._at_join = self._sample(_NUM_AT_JOIN) if is_trained else None
            self._history.begin(self._expected)
        with _ALL_OPTIMIZERS.register(self.before_step):
            yield

    @contextlib.contextmanager
    def own_write(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Accepts the published values that the block writes, but no earlier changes."""
        if self._followed and self._expected is None and not self._history:
            self._history.add(self._sample().values)  # The weights that the join overwrites.
        if self._expected is None or set(map(id, self._followed)).isdisjoint(map(id, parameters)):
            yield
            return
        before = self._sample()
        is_before_first_step = self._at_join is not None and self._at_first_step is None
        wide = self._sample(_NUM_AT_JOIN) if is_before_first_step else None
        yield
        self._writes.append((before, self._sample()))
        if self._at_join is not None and wide is not None:
            now = self._sample(_NUM_AT_JOIN).values
            self._at_join.values = torch.where(now != wide.values, now, self._at_join.values)

    def before_step(self, optimizer: Optimizer) -> None:
        """Samples the weights if this is the first optimizer to step any of them."""
        if threading.get_ident() != self._training_thread:
            return  # The hook is global, and another thread must not read this script's tensors.
        if self._expected is None or self._before_step is not None:
            return
        if optimizer not in self._steps_followed:
            held = (x for group in optimizer.param_groups for x in group["params"])
            pairs = itertools.product(held, {*self._followed, *self._list_stepped()})
            self._steps_followed[optimizer] = any(itertools.starmap(_holds, pairs))
        if self._steps_followed[optimizer] and not is_capturing():
            self._before_step = self._sample()
            if self._at_join is not None and self._at_first_step is None:
                self._at_first_step = self._sample(_NUM_AT_JOIN)

    def were_replaced(self) -> bool:
        """Ends an inner step, and returns whether the published copy must be restored."""
        self._training_thread = threading.get_ident()
        must_restore = self._catch_up()
        if self._expected is None:
            return must_restore
        self._at_boundary = self._sample()
        if self._before_step is None:  # The step was skipped, or no optimizer's hook has seen it.
            self._at_join = None
            return must_restore
        judge = functools.partial(self._judge, self._expected, follows_stale=must_restore)
        self._step = _Step(self._before_step, self._at_boundary, judge)
        self._before_step = None
        if not self._step.after.is_late:
            must_restore |= self._catch_up()
        return must_restore

    def doubt(self) -> Veto | None:
        """Returns a test of whether the last step was stale; None if that is settled."""
        return None if self._step is None else self._step.is_stale

    def have_changed(self) -> bool:
        """Whether the weights are stale, or have changed at all since the last boundary.

        Call it once, after the last step. It waits for the device.
        """
        if self._expected is None:
            return False
        # The expected weights lag behind a loop that updates them by hand or replays a graph.
        last = self._expected if self._at_boundary is None else self._at_boundary.values
        for before, after in self._writes:
            last = torch.where(after.values != before.values, after.values, last)
        return self._catch_up() or not torch.equal(self._sample().values, last)

    def _catch_up(self) -> bool:
        """Records the last step and the writes since. Returns whether that step must be undone."""
        if self._expected is None:
            return False
        must_restore = False
        if self._step is not None:
            must_restore = self._conclude(self._step, self._expected)
            self._expected = self._step.after.values
            self._step = None
            self._at_join = None
            self._at_first_step = None
        for before, after in self._writes:
            is_written = after.values != before.values
            self._expected = torch.where(is_written, after.values, self._expected)
            self._history.add_published(self._expected, is_written)
        self._writes.clear()
        return must_restore

    def _conclude(self, step: _Step, expected: Tensor) -> bool:
        """Warns of a step's change. Returns True to undo it, or else adds it to the history."""
        change = step.change()
        if change is _Change.STALE and (
            self._is_strict or self._sample_frozen() == self._frozen_at_join
        ):
            self._warn(_UNDONE_WARNING)
            return True
        if change is not _Change.SMALL and not self._has_warned_of_change:
            self._has_warned_of_change = True
            self._warn(_KEPT_WARNING)
        if not torch.equal(step.before.values, expected):
            self._history.add(step.before.values)
        self._history.add(step.after.values)
        return False

    def _judge(self, expected: Tensor, step: _Step, *, follows_stale: bool) -> _Change:
        """Classifies the difference between the expected weights and those before a step.

        Any thread may call it, because it reads no model, and the history does not change until
        `_catch_up`. ``follows_stale`` says that the previous step was stale.
        """
        before = step.before.values
        if torch.equal(before, expected):
            return _Change.SMALL
        # The last load was not undone yet, so a repeat of it moves the weights by only one step.
        if follows_stale and self._history.is_outdated(before):
            return _Change.STALE
        explained = 2 * (step.after.values - before).abs() + _ROUNDING * expected.abs()
        is_moved = (before - expected).abs() > explained
        if not any(map(_are_most, is_moved.split_with_sizes(step.before.sizes))):
            return _Change.SMALL
        if self._is_strict or self._history.is_outdated(before):
            return _Change.STALE
        if self._at_join is None or self._at_first_step is None:
            return _Change.REPLACED
        is_loaded = _is_another_model(self._at_join, self._at_first_step)
        return _Change.STALE if is_loaded else _Change.REPLACED

    def _list_stepped(self) -> list[Tensor]:
        """Returns each followed parameter's master weights, or itself if it has none."""
        return [x if (master := self._master_of(x)) is None else master for x in self._followed]

    def _sample(self, count: int = NUM_SPREAD) -> _Sample:
        """Copies the followed weights in the model's precision, which a checkpoint has too."""
        parts = []
        for parameter, source in zip(self._followed, self._list_stepped(), strict=True):
            part = spread_elements(source, count)
            parts.append(part if source is parameter else part.to(parameter.dtype))
        return _Sample(parts)

    def _sample_frozen(self) -> bytes:
        samples = LateCopy(map(spread_elements, self._frozen)).result()
        return b"".join(x.float().numpy().tobytes() for x in samples)


def _is_another_model(published: _Sample, now: _Sample) -> bool:
    """Whether weights were loaded, as opposed to computed from the published ones.

    Rescaling, clipping, pruning and rounding reverse no sign, and a reset of some layers leaves the
    others alone. The training since a checkpoint has changed nearly all tensors, and some signs.
    """
    changed = (now.values != published.values).split_with_sizes(now.sizes)
    is_whole = 4 * sum(map(_are_most, changed)) > 3 * len(changed)
    return is_whole and bool((now.values * published.values < 0).any())


def _are_most(flags: Tensor) -> bool:
    return 2 * int(flags.sum()) > len(flags)


class _History:
    """The states of a sample in order, at 8 bytes each, and when the fleet updated each element.

    States are rounded to bf16, so that a checkpoint in that precision is recognized too.
    """

    def __init__(self) -> None:
        self._hashes = array("q")
        self._unhashed: list[Tensor] = []
        self._published = self._updated_at = torch.empty(0, device="cpu")

    def __len__(self) -> int:
        return len(self._hashes) + len(self._unhashed)

    def begin(self, sample: Tensor) -> None:
        """Adds the state after the join, which outdates all earlier ones."""
        self._published = sample
        self._updated_at = torch.full_like(sample, len(self), dtype=torch.int64)
        self.add(sample)

    def add(self, sample: Tensor) -> None:
        """Adds a state."""
        self._unhashed.append(sample)
        if len(self._unhashed) >= _MAX_UNHASHED:
            self._hash_all()

    def add_published(self, sample: Tensor, is_written: Tensor) -> None:
        """Adds the state after a write. Writing the same published values again is no update."""
        is_new = is_written & (sample != self._published)
        self._published = torch.where(is_new, sample, self._published)
        self._updated_at = self._updated_at.masked_fill(is_new, len(self))
        self.add(sample)

    def is_outdated(self, sample: Tensor) -> bool:
        """Whether the weights once had this state, and the fleet has since updated most of them."""
        self._hash_all()
        found = np.flatnonzero(np.frombuffer(self._hashes, np.int64) == _hashes_of([sample])[0])
        return len(found) > 0 and int(self._updated_at.median()) > int(found[-1])

    def _hash_all(self) -> None:
        if self._unhashed:
            self._hashes.extend(_hashes_of(self._unhashed))
            self._unhashed.clear()


def _hashes_of(samples: Sequence[Tensor]) -> list[int]:
    rows = torch.stack(list(samples)).bfloat16().view(torch.int16)
    return [hash(row.tobytes()) for row in rows.numpy()]


def _holds(held: Tensor, wanted: Tensor) -> bool:
    """Whether an optimizer's tensor is the wanted one, or a flat buffer that contains it."""
    if held is wanted or (isinstance(wanted, nn.Parameter) and not isinstance(wanted, View)):
        return held is wanted
    local = local_tensor(held)
    is_plain = type(local) is Tensor and local.layout is torch.strided
    return is_plain and 0 <= local_tensor(wanted).data_ptr() - local.data_ptr() < local.nbytes


class _GlobalHook:
    """Hooks all optimizers, because a loop that calls ``learner.step`` need not name its own.

    The learners of a process share one hook, which the last of them removes. Changing PyTorch's
    table of hooks would break a step that another learner's thread is taking.
    """

    def __init__(self) -> None:
        # The collector may end the block of an abandoned learner while this thread has the lock.
        self._lock = threading.RLock()
        self._callbacks: list[Callable[[Optimizer], None]] = []
        self._installed = contextlib.ExitStack()

    @contextlib.contextmanager
    def register(self, callback: Callable[[Optimizer], None]) -> Iterator[None]:
        """Calls a function before each optimizer's step, until the block ends."""
        with self._lock:
            if not self._callbacks:
                self._installed.enter_context(register_optimizer_step_pre_hook(self._before_step))
            self._callbacks.append(callback)
        try:
            yield
        finally:
            with self._lock:
                self._callbacks.remove(callback)
                if not self._callbacks:
                    self._installed.close()

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling():
            for callback in tuple(self._callbacks):
                callback(optimizer)


_ALL_OPTIMIZERS: Final = _GlobalHook()
