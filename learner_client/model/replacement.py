"""Notices that the script has replaced the weights, and recognizes a stale checkpoint."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from learner_client.model.tensors import local_tensor, spread_elements
from learner_client.model.views import View

_NUM_TENSORS: Final = 6
_ROUNDING: Final = 2.0**-8
"""Relative change that a round trip through bf16 can cause."""
_MAX_UNHASHED: Final = 128
"""Samples that are hashed together, because reading them waits for a GPU."""

_UNDONE: Final = (
    "the script replaced the weights after joining, which would set the fleet back, so the "
    "published copy was restored; load checkpoints before entering the learner, or pass "
    "check_updates=False if the change is intended"
)
_KEPT: Final = (
    "the script changed the weights between two steps; this change and later ones are kept, and "
    "reach the fleet. If it loaded a checkpoint, that sets the fleet back: load it before entering "
    'the learner, or pass check_updates="strict" to have such changes undone'
)

_active: list[ReplacementCheck] = []


class ReplacementCheck:
    """Follows a few hundred weights, and remembers a hash of every state that they have had.

    A tensor was *replaced* if most of it moved further before the optimizer's step than twice that
    step. That alone gives a warning. It is a *stale checkpoint* only if the weights are those of a
    remembered state, and the fleet has updated most of them since.

    Args:
        trained: the trained parameters.
        frozen: other parameters. They must be as they were at the join, because a script that
            merges an adapter into them may reset the adapter to its first values.
        master_of: returns a parameter's master weights, if it has any. Those are followed instead.
        is_strict: whether every replacement is to be undone.
    """

    def __init__(
        self,
        trained: Sequence[Tensor],
        frozen: Sequence[Tensor] = (),
        master_of: Callable[[Tensor], Tensor | None] = lambda _: None,
        *,
        is_strict: bool = False,
    ) -> None:
        held = [x for x in trained if local_tensor(x).numel()]
        held = [x for x in held if x.device == held[0].device]
        # An odd stride meets both weights and biases, which tend to alternate.
        self._sampled = held[: -1 : math.ceil(len(held) / _NUM_TENSORS) | 1] + held[-1:]
        self._sizes = [len(spread_elements(x)) for x in self._sampled]
        self._frozen, self._frozen_at_join = frozen, b""
        self._master_of, self._is_strict = master_of, is_strict
        self._history = _History()
        self._steps_sample: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._expected: Tensor | None = None
        self._before_step: Tensor | None = None
        self._write_count: int | None = None
        self._has_stepped = False
        self._warnings: list[str] = []
        self._warned: set[str] = set()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Takes the present weights as the fleet's, and checks them until the block ends."""
        _hook_optimizers()
        if self._sampled:
            self._expected, self._frozen_at_join = self._sample(), self._sample_frozen()
            self._history.begin(self._expected)
        _active.append(self)
        try:
            yield
        finally:
            _active.remove(self)
            self._expected = None

    @contextlib.contextmanager
    def own_write(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Accepts the published values that the block writes, but no earlier changes."""
        if self._sampled and not self._history:
            self._history.add(self._sample())  # The weights that the join overwrites.
        if self._expected is None or set(map(id, self._sampled)).isdisjoint(map(id, parameters)):
            yield
            return
        before, is_untouched = self._sample(), self._write_count == self._count_writes()
        yield
        after = self._sample()
        is_written = after != before
        self._expected = torch.where(is_written, after, self._expected.to(after))
        self._history.add_published(self._expected, is_written)
        self._write_count = self._count_writes() if is_untouched else None

    def before_step(self, optimizer: Optimizer) -> None:
        """Samples the weights if this is the first optimizer to step any of them."""
        if self._expected is None or self._has_stepped:
            return
        if optimizer not in self._steps_sample:
            held = (x for group in optimizer.param_groups for x in group["params"])
            pairs = itertools.product(held, {*self._sampled, *self._sources()})
            self._steps_sample[optimizer] = any(itertools.starmap(_holds, pairs))
        self._has_stepped = self._steps_sample[optimizer]
        # A comparison waits for a GPU, so it is made there only if PyTorch has counted a write.
        if self._has_stepped and (
            self._expected.is_cpu or self._write_count != self._count_writes()
        ):
            self._before_step = self._sample()

    def were_replaced(self) -> bool:
        """Ends an inner step, and returns whether the published copy must be restored."""
        if self._expected is None or not self._has_stepped:
            return False
        after = self._sample()
        expected, before = self._expected.to(after), self._before_step
        self._expected, self._before_step, self._has_stepped = after, None, False
        self._write_count = self._count_writes()
        if before is not None and not torch.equal(before, expected):
            explained = 2 * (after - before).abs() + _ROUNDING * expected.abs()
            is_moved = ((before - expected).abs() > explained).cpu().numpy()
            counts = np.add.reduceat(is_moved, np.cumsum([0, *self._sizes[:-1]]), dtype=np.int64)
            if (2 * counts > self._sizes).any():
                if self._is_strict or self._is_stale(before):
                    self._warnings.append(_UNDONE)
                    return True
                self.warn_once(_KEPT)
            self._history.add(before)
        self._history.add(after)
        return False

    def have_changed(self) -> bool:
        """Whether the script has changed the weights at all since its last step."""
        if self._expected is None:
            return False
        now = self._sample()
        return not torch.equal(now, self._expected.to(now))

    def warn_once(self, message: str) -> None:
        """Queues a warning about the script's changes, unless it was given before."""
        if message not in self._warned:
            self._warned.add(message)
            self._warnings.append(message)

    def take_warnings(self) -> list[str]:
        """Removes and returns the queued warnings."""
        warnings, self._warnings = self._warnings, []
        return warnings

    def _is_stale(self, sample: Tensor) -> bool:
        return self._history.is_outdated(sample) and self._sample_frozen() == self._frozen_at_join

    def _sources(self) -> list[Tensor]:
        return [x if (master := self._master_of(x)) is None else master for x in self._sampled]

    def _sample(self) -> Tensor:
        """Returns the followed weights in the model's precision, which a checkpoint has too."""
        parts = []
        for parameter, source in zip(self._sampled, self._sources(), strict=True):
            part = spread_elements(source)
            parts.append(
                part if source is parameter else part.to(parameter.device, parameter.dtype)
            )
        return torch.cat(parts)

    def _sample_frozen(self) -> bytes:
        return b"".join(spread_elements(x).float().cpu().numpy().tobytes() for x in self._frozen)

    def _count_writes(self) -> int | None:
        if self._expected is None or self._expected.is_cpu:
            return None
        return sum(x._version for x in self._sources())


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
        published = self._published.to(sample)
        is_new = is_written & (sample != published)
        self._published = torch.where(is_new, sample, published)
        self._updated_at = self._updated_at.to(sample.device).masked_fill(is_new, len(self))
        self.add(sample)

    def is_outdated(self, sample: Tensor) -> bool:
        """Whether this state was added, and most elements were updated since the last time."""
        self._hash_all()
        found = np.flatnonzero(np.frombuffer(self._hashes, np.int64) == _hashes_of([sample])[0])
        return len(found) > 0 and int(self._updated_at.cpu().median()) > int(found[-1])

    def _hash_all(self) -> None:
        if self._unhashed:
            self._hashes.extend(_hashes_of(self._unhashed))
            self._unhashed.clear()


def _hashes_of(samples: Sequence[Tensor]) -> list[int]:
    # A script may move its model between devices.
    rows = torch.stack([x.to(samples[-1].device) for x in samples]).bfloat16().view(torch.int16)
    return [hash(row.tobytes()) for row in rows.cpu().numpy()]


def _holds(held: Tensor, wanted: Tensor) -> bool:
    """Whether an optimizer's tensor is the wanted one, or a flat buffer that contains it."""
    if held is wanted or (isinstance(wanted, nn.Parameter) and not isinstance(wanted, View)):
        return held is wanted
    local = local_tensor(held)
    is_plain = type(local) is Tensor and local.layout is torch.strided
    return is_plain and 0 <= local_tensor(wanted).data_ptr() - local.data_ptr() < local.nbytes


@functools.cache
def _hook_optimizers() -> None:
    """Hooks all optimizers, because a loop that calls ``learner.step`` need not name its own.

    The hook stays, since removing it would break a step that another thread is taking.
    """

    def before_step(optimizer: Optimizer, *_: object) -> None:
        if not torch.compiler.is_compiling():
            for check in tuple(_active):
                check.before_step(optimizer)

    register_optimizer_step_pre_hook(before_step)
