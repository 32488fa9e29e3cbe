"""Detects weights that were replaced from outside, as by a checkpoint loaded after joining."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Collection, Iterable, Iterator
from typing import Final
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from learner_client.model.tensors import local_tensor

_NUM_TENSORS: Final = 8
_NUM_ELEMENTS: Final = 64
_ROUNDING: Final = 2.0**-8
"""Relative change that a round trip through bf16 can cause."""
_HABIT_STEPS: Final = 32
"""Changes that recur within this many steps belong to the training method, as added noise does."""

_active: list[ReplacementCheck] = []


class ReplacementCheck:
    """Follows a few hundred weights from one step boundary to the next.

    They were replaced if most of them moved further before the optimizer's step than twice that
    step. Clipping, or swapping in averaged weights for an evaluation and back, does not qualify.

    Args:
        parameters: the trained parameters.
    """

    def __init__(self, parameters: Collection[Tensor]) -> None:
        self._ids = {id(x) for x in parameters}
        held = [x for x in parameters if local_tensor(x).numel()]
        held = [x for x in held if x.device == held[0].device]
        # An odd stride meets both weights and biases, which tend to alternate.
        self._sampled = held[:: math.ceil(len(held) / _NUM_TENSORS) | 1]
        self._trains_model: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._expected: Tensor | None = None
        self._before_step: Tensor | None = None
        self._write_count: int | None = None
        self._has_stepped = False
        self._steps_since_change = _HABIT_STEPS

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Takes the present weights as right, and checks them until the block ends."""
        _hook_optimizers()
        self._expected = self._sample() if self._sampled else None
        _active.append(self)
        try:
            yield
        finally:
            _active.remove(self)
            self._expected = None

    @contextlib.contextmanager
    def own_write(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Accepts the changes that the block makes to some parameters, but no earlier ones."""
        if self._expected is None or set(map(id, self._sampled)).isdisjoint(map(id, parameters)):
            yield
            return
        before, is_untouched = self._sample(), self._write_count == self._count_writes()
        yield
        after = self._sample()
        self._expected = torch.where(after == before, self._expected.to(after), after)
        self._write_count = self._count_writes() if is_untouched else None

    def before_step(self, optimizer: Optimizer) -> None:
        """Samples the weights if this is the first of the model's optimizers to step."""
        if self._expected is None or self._has_stepped:
            return
        if optimizer not in self._trains_model:
            trained = (id(x) for group in optimizer.param_groups for x in group["params"])
            self._trains_model[optimizer] = not self._ids.isdisjoint(trained)
        self._has_stepped = self._trains_model[optimizer]
        # A comparison waits for a GPU, so it is made there only if PyTorch has counted a write.
        if self._has_stepped and (
            self._expected.is_cpu or self._write_count != self._count_writes()
        ):
            self._before_step = self._sample()

    def were_replaced(self) -> bool:
        """Ends an inner step, and returns whether the weights were replaced before it."""
        if self._expected is None or not self._has_stepped:
            return False
        after = self._sample()
        expected, before = self._expected.to(after), self._before_step
        self._expected, self._before_step, self._has_stepped = after, None, False
        self._write_count = self._count_writes()
        self._steps_since_change += 1
        if before is None or torch.equal(before, expected):
            return False
        explained = 2 * (after - before).abs() + _ROUNDING * expected.abs()
        if 2 * int(((before - expected).abs() > explained).sum()) <= expected.numel():
            return False
        num_steps, self._steps_since_change = self._steps_since_change, 0
        return num_steps > _HABIT_STEPS

    def have_changed(self) -> bool:
        """Whether the script has changed the weights at all since its last step."""
        if self._expected is None:
            return False
        now = self._sample()
        return not torch.equal(now, self._expected.to(now))

    def _sample(self) -> Tensor:
        return torch.cat([_spread_elements(local_tensor(x)) for x in self._sampled])

    def _count_writes(self) -> int:
        return sum(x._version for x in self._sampled)


def _spread_elements(tensor: Tensor) -> Tensor:
    """Returns evenly spaced elements as a vector, without copying the whole tensor."""
    stride = tensor.numel() // _NUM_ELEMENTS | 1
    if tensor.is_contiguous():
        return tensor.view(-1)[::stride]
    return tensor.take(torch.arange(0, tensor.numel(), stride, device=tensor.device))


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
