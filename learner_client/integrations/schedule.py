"""Drives a trainer's learning-rate scheduler by the fleet's progress instead of its own steps."""

from __future__ import annotations

import bisect
from collections.abc import Mapping, Sequence
from typing import Any, Final

from torch.optim import lr_scheduler as schedulers
from torch.optim.lr_scheduler import LRScheduler

from learner_client.automatic.schedule_length import inferred_span
from learner_client.checkpoint.schedulers import parts_of, plain_scheduler, set_rates
from learner_client.core.schedule import Span, stretched
from learner_client.services.spans import is_deepspeeds

__all__ = ["FleetSchedule", "Span", "can_follow", "move", "span_of", "stretched"]

_PLATEAU_STATE: Final = (
    *("best", "num_bad_epochs", "cooldown_counter", "last_epoch"),
    *("num_good_epochs", "warmup_counter"),
)
"""The attributes that ``ReduceLROnPlateau`` changes, and those that transformers' GreedyLR adds."""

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
        self._scheduler = scheduler = plain_scheduler(scheduler)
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


def span_of(scheduler: LRScheduler, trainer_steps: int | None = None) -> Span | None:
    """Returns the phases of a schedule, or None if it is endless or its end is unknown.

    Args:
        scheduler: a scheduler that is a function of a step count.
        trainer_steps: the scheduler's steps within the trainer's own limit. A function that decays
            up to there is taken to end there.
    """
    return inferred_span(plain_scheduler(scheduler), trainer_steps)


def can_follow(scheduler: object) -> bool:
    """Whether a scheduler is a function of a step count, and needs no metric."""
    scheduler = plain_scheduler(scheduler)
    if isinstance(scheduler, schedulers.ChainedScheduler):
        parts = parts_of(scheduler)
        return bool(parts) and all(map(can_follow, parts))
    return is_deepspeeds(scheduler) or (
        isinstance(scheduler, LRScheduler)
        and not isinstance(scheduler, schedulers.ReduceLROnPlateau)
        and hasattr(scheduler, "last_epoch")
    )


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


def rewind(several: Sequence[LRScheduler]) -> None:
    """Takes a trainer's schedulers back to their first step, from which `move` reaches any."""
    counting = [x for x in several if can_follow(x) and not is_deepspeeds(x)]
    for optimizer in {x.optimizer for x in counting}:
        set_rates(optimizer, [x.get("initial_lr", x["lr"]) for x in optimizer.param_groups])
        optimizer._opt_called = True  # type: ignore[attr-defined]
    for scheduler in counting:
        _take_first_step(scheduler)


def _take_first_step(scheduler: LRScheduler) -> None:
    parts = parts_of(scheduler)
    if isinstance(scheduler, schedulers.SequentialLR):
        scheduler.last_epoch = 0
        parts = parts[:1]  # It starts each further part at that one's milestone.
    for part in parts:
        _take_first_step(part)
    if isinstance(scheduler, schedulers.CosineAnnealingWarmRestarts):
        scheduler.step(0)
    elif not parts:
        scheduler.last_epoch = -1
        # Where PyTorch has this method, an ordinary step would already decay the rate.
        getattr(scheduler, "_initial_step", scheduler.step)()


def is_plateau(scheduler: object) -> bool:
    """Whether a scheduler changes the rate when a metric stops improving."""
    return hasattr(scheduler, "num_bad_epochs") and not can_follow(scheduler)


def plateau_state(scheduler: Any) -> dict[str, Any]:  # noqa: ANN401 - they share no base class
    """Returns what the metric has changed in a scheduler and its rates, as JSON values."""
    optimizer = scheduler.optimizer
    return {name: vars(scheduler)[name] for name in _PLATEAU_STATE if name in vars(scheduler)} | {
        "rates": [float(group["lr"]) for group in optimizer.param_groups],
        "given_rate": _given_rate(scheduler),
    }


def load_plateau_state(scheduler: Any, state: Mapping[str, Any]) -> None:  # noqa: ANN401
    """Loads a `plateau_state`, and scales its rates as the script's own has changed."""
    vars(scheduler).update({name: state[name] for name in _PLATEAU_STATE if name in state})
    now, then = _given_rate(scheduler), state["given_rate"]
    factor = now / then if now and then else 1
    set_rates(scheduler.optimizer, [rate * factor for rate in state["rates"]])
    scheduler._last_lr = [group["lr"] for group in scheduler.optimizer.param_groups]


def _given_rate(scheduler: LRScheduler) -> float:
    """No checkpoint changes an optimizer's defaults. A tensor there is the groups' live rate."""
    rate = getattr(scheduler.optimizer, "defaults", {}).get("lr")
    return rate if isinstance(rate, float) else 0.0


def _position(scheduler: LRScheduler) -> int:
    if isinstance(scheduler, schedulers.ChainedScheduler):
        return _position(parts_of(scheduler)[0])
    return scheduler.last_epoch


def _jump(scheduler: Any, step: int) -> bool:  # noqa: ANN401 - PyTorch has no public way
    """Jumps a scheduler to a step. Returns False if each rate depends on the previous one."""
    groups = scheduler.optimizer.param_groups
    if isinstance(scheduler, schedulers.SequentialLR) and parts_of(scheduler):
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
        set_rates(scheduler.optimizer, scheduler._last_lr)
    else:
        return False
    return True


def _ignore_step(*_: object, **__: object) -> None:
    """Replaces ``step`` while the fleet's progress drives the scheduler."""
