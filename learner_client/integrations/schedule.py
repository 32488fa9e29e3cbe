"""Drives a trainer's learning-rate scheduler by the fleet's progress instead of its own steps."""

from __future__ import annotations

import bisect
import itertools
from typing import Any, Final

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from learner_client.services.spans import Span, is_deepspeeds, span_of

__all__ = ["FleetSchedule", "Span", "can_follow", "move", "span_of", "stretched"]

_FAR_STEPS: Final = 100
"""Beyond this many steps, a scheduler with a closed form jumps instead of stepping."""


class FleetSchedule:
    """Controls a trainer's scheduler until `release` is called.

    Args:
        scheduler: a scheduler for which `can_follow` is true.
        span: the schedule's phases, or None for an endless schedule, which is not stretched.
        run_length: the number of steps to stretch the span to, or 0 to keep its length. The
            attribute of this name may be changed later.
    """

    def __init__(self, scheduler: LRScheduler, span: Span | None, run_length: float) -> None:
        self._scheduler = scheduler
        self._span = span
        self.run_length = run_length
        self._class = original = type(scheduler)
        # The trainers always call step() themselves, so it is disabled in a subclass. An instance
        # attribute would end up in state_dict(), and so in checkpoints.
        scheduler.__class__ = type(original.__name__, (original,), {"step": _ignore_step})

    def release(self) -> None:
        """Returns control of the scheduler to its trainer."""
        self._scheduler.__class__ = self._class

    def follow(self, progress: float) -> None:
        """Sets the rates for the point ``progress`` steps into the run."""
        target = stretched(progress, self._span, self.run_length)
        step = int(target if self._span is None else min(target, self._span.length))
        scheduler, held = self._scheduler, type(self._scheduler)
        scheduler.__class__ = self._class
        try:
            move(scheduler, step)
        finally:
            scheduler.__class__ = held
        if isinstance(scheduler, schedulers.LambdaLR):
            scheduler.last_epoch = int(target)  # Keep counting past the end, at the final rate.


def stretched(progress: float, span: Span | None, run_length: float) -> float:
    """Returns a schedule's step for the point ``progress`` steps into the run.

    The other arguments are those of `FleetSchedule`.
    """
    if span is None or not run_length:
        return progress
    for (x0, y0), (x1, y1) in itertools.pairwise(_knots(span, run_length)):
        if progress < x1:
            return y0 + (progress - x0) * (y1 - y0) / (x1 - x0)
    return span.length


def can_follow(scheduler: object) -> bool:
    """Whether a scheduler is a function of a step count, and needs no metric."""
    if isinstance(scheduler, schedulers.ChainedScheduler):
        return all(map(can_follow, scheduler._schedulers))
    return is_deepspeeds(scheduler) or (
        isinstance(scheduler, LRScheduler)
        and not isinstance(scheduler, schedulers.ReduceLROnPlateau)
        and hasattr(scheduler, "last_epoch")
    )


def _knots(span: Span, run_length: float) -> list[tuple[float, float]]:
    """Returns the (run step, scheduler step) points of the piecewise linear mapping."""

    def scaled(phase: int) -> float:
        """Keeps a phase's length if it fits into half of the run, and otherwise its fraction."""
        if phase <= run_length / 2:
            return phase
        return run_length * max(phase / max(span.length, phase), 0.1)

    warm_at = scaled(span.warmup)
    return [
        (0.0, 0.0),
        (warm_at, span.warmup),
        (max(run_length - scaled(span.cooldown), warm_at), span.length - span.cooldown),
        (run_length, span.length),
    ]


def move(scheduler: LRScheduler, step: int) -> None:
    """Moves a scheduler to a step. If it is ahead and cannot rewind, it stays where it is."""
    if is_deepspeeds(scheduler):
        if vars(scheduler)["last_batch_iteration"] != step - 1:  # They count from -1.
            scheduler.step(step - 1)
        return
    distance = step - _position(scheduler)
    # Suppress PyTorch's warning about skipped rates. A late joiner skips them on purpose.
    scheduler.optimizer._opt_called = True  # type: ignore[attr-defined]
    if not 0 <= distance <= _FAR_STEPS and _jump(scheduler, step):
        return
    for _ in range(distance):
        scheduler.step()


def _position(scheduler: LRScheduler) -> int:
    if isinstance(scheduler, schedulers.ChainedScheduler):
        return _position(scheduler._schedulers[0])
    return scheduler.last_epoch


def _jump(scheduler: Any, step: int) -> bool:  # noqa: ANN401 - PyTorch has no public way
    """Jumps a scheduler to a step. Returns False if each rate depends on the previous one."""
    groups = scheduler.optimizer.param_groups
    if isinstance(scheduler, schedulers.SequentialLR):
        index = bisect.bisect(scheduler._milestones, step)
        part = scheduler._schedulers[index]
        if not _jump(part, step - [0, *scheduler._milestones][index]):
            return False
        scheduler.last_epoch, scheduler._last_lr = step, part.get_last_lr()
    elif isinstance(scheduler, schedulers.LambdaLR | schedulers.OneCycleLR):
        scheduler.last_epoch = step - 1
        scheduler.step()
    elif hasattr(scheduler, "_get_closed_form_lr") and len(scheduler.base_lrs) == len(groups):
        scheduler.last_epoch = step
        scheduler._last_lr = scheduler._get_closed_form_lr()
        for group, rate in zip(groups, scheduler._last_lr, strict=True):
            # A rate that is a tensor keeps its identity, for compiled and captured steps.
            group["lr"] = group["lr"].fill_(rate) if hasattr(group["lr"], "fill_") else rate
    else:
        return False
    return True


def _ignore_step(*_: object, **__: object) -> None:
    """Replaces ``step`` while the fleet's progress drives the scheduler."""
