"""The outer optimizer: SGD with (Nesterov) momentum, in fp32 (paper section 2)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from decoupled_diloco.codecs.slabs import SLAB, Vector, part_of
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.settings import RunSettings

_SLAB: Final = SLAB // 2
"""Elements stepped at a time: five passes in the cache instead of five through memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OuterSettings:
    """Settings of the outer optimizer; constant over a run.

    Attributes:
        learning_rate: outer learning rate, finite and above 0.
        momentum: mu, in [0, 1); 0 is plain SGD.
        nesterov: look-ahead form of the momentum; without effect at ``momentum`` 0.
        heloco: contributions are `heloco.corrected`, and the look-ahead is by a moving average.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a value out of range.
    """

    learning_rate: float
    momentum: float
    nesterov: bool
    heloco: bool = False

    @classmethod
    def of(cls, run: RunSettings) -> OuterSettings:
        """The outer optimizer that the settings of a run name."""
        return cls(
            learning_rate=run.outer_learning_rate,
            momentum=0.0 if run.outer_optimizer == "sgd" else run.outer_momentum,
            nesterov=True,
            heloco=run.outer_optimizer == "heloco",
        )

    def __post_init__(self) -> None:
        if not (math.isfinite(self.learning_rate) and self.learning_rate > 0):
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"outer learning rate is {self.learning_rate}; give a finite number above 0",
            )
        if not 0 <= self.momentum < 1:
            raise UsageError(
                Reason.CONFIG_INVALID,
                f"outer momentum is {self.momentum}; give a number from 0 to below 1",
            )


def outer_step(
    parameters: Vector, momentum: Tensor, gradient: Tensor, settings: OuterSettings
) -> tuple[Tensor, Tensor]:
    """One step of the outer optimizer; no argument is changed.

    ``b' = mu*b + D``; ``x' = x - lr*(D + mu*b')`` with Nesterov, else ``x' = x - lr*b'``. The
    gradient is old minus new, a direction of descent, so it is subtracted.

    HeLoCo's ``m' = mu*m + (1 - mu)*D``; ``x' = x - lr*(D + mu*m')`` is computed with
    ``m = (1 - mu)*b``, so that a stored buffer means the same to every optimizer.

    Args:
        parameters: x, fp32 [n].
        momentum: b, fp32 [n]; zeros before the first step.
        gradient: D, the merged outer gradient, fp32 [n].
        settings: learning rate, momentum and form.

    Returns:
        (x', b'), both new fp32 [n].
    """
    total, results = momentum.numel(), (torch.empty_like(momentum), torch.empty_like(momentum))
    vectors: tuple[Vector, ...] = (parameters, momentum, gradient, *results)
    ahead = settings.momentum * (1 - settings.momentum if settings.heloco else 1)
    for start in range(0, total, _SLAB):
        x, b, d, new_x, new_b = (part_of(v, start, min(_SLAB, total - start)) for v in vectors)
        direction = torch.mul(b, settings.momentum, out=new_b).add_(d)
        if settings.nesterov and settings.momentum > 0:
            direction = new_b.mul(ahead).add_(d)
        torch.sub(x, direction, alpha=settings.learning_rate, out=new_x)
    return results
