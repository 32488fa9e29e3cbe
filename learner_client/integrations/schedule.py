"""Drives a trainer's learning-rate scheduler by the fleet's progress instead of its own steps.

Learners differ in speed and join at different times, but must all train at the same rate. This
module counts the run's progress in steps of the scheduler.
"""

import math
from typing import Any, Final

from torch.optim.lr_scheduler import LRScheduler

from learner_client.checkpoint.schedulers import plain_scheduler
from learner_client.core.schedule import Span, stretched
from learner_client.services.schedule_driver import ScheduleDriver, can_follow, rewind
from learner_client.services.spans import span_of

__all__ = ["FleetSchedule", "Span", "can_follow", "move", "rewind", "span_of", "stretched"]

_ROUNDING_STEPS: Final = 1e-6
"""The run's progress can fall by this much through rounding alone."""


class FleetSchedule:
    """Controls a trainer's scheduler until `release` is called.

    Args:
        scheduler: a scheduler for which `can_follow` is true.
        span: the schedule's phases, or None for an endless schedule, which is not stretched.
        run_length: the number of steps to stretch the span to, or 0 to keep its length. The
            attribute of this name may be changed later.
        driver: the one that moves the trainer's other schedulers, if it has several.
        is_restored: whether the run was set back to a snapshot, so the scheduler may be ahead.
    """

    def __init__(
        self,
        scheduler: LRScheduler,
        span: Span | None,
        run_length: float,
        *,
        driver: ScheduleDriver | None = None,
        is_restored: bool = False,
    ) -> None:
        self._scheduler = scheduler = plain_scheduler(scheduler)
        self._span = span
        self.run_length = run_length
        # Infinity makes the first `aim` count as a move backward, which rewinds the scheduler.
        self._progress = math.inf if is_restored else 0.0
        self._driver = driver or ScheduleDriver(may_jump=True)
        self._driver.add(scheduler)
        self._original_class = original = type(scheduler)

        def step(*args: Any, **kwargs: Any) -> None:  # noqa: ANN401 - as the scheduler takes them
            if self._driver.is_moving:
                original.step(*args, **kwargs)

        # The trainers always call step() themselves, so it is disabled in a subclass. An instance
        # attribute would end up in state_dict(), and so in checkpoints.
        scheduler.__class__ = type(original.__name__, (original,), {"step": step})

    def release(self) -> None:
        """Returns control of the scheduler to its trainer."""
        self._scheduler.__class__ = self._original_class

    def follow(self, progress: float) -> None:
        """Sets the rates for the point ``progress`` steps into the run."""
        self.aim(progress)
        self._driver.move()

    def aim(self, progress: float) -> None:
        """Like `follow`, but takes effect with the driver's next move."""
        self._driver.aim(
            self._scheduler,
            int(stretched(progress, self._span, self.run_length)),
            last_step=None if self._span is None else int(self._span.length),
            has_gone_back=progress < self._progress - _ROUNDING_STEPS,
        )
        self._progress = progress


def move(scheduler: LRScheduler, step: int) -> None:
    """Moves a scheduler to a step once. If it is ahead and cannot jump, it stays where it is."""
    driver = ScheduleDriver(may_jump=True)
    driver.add(scheduler)
    driver.aim(scheduler, step)
    driver.move()
