"""Infers where a learning-rate schedule ends, if the script has written it as a function.

A schedule is stretched to end with the run, which needs its length and warm-up: its `Span`.
"""

from __future__ import annotations

import bisect

from torch.optim.lr_scheduler import LRScheduler

from decoupled_diloco.errors import Reason
from learner_client.core.schedule import Span
from learner_client.services.script import Guess
from learner_client.services.spans import Factor, span_in_keywords, stated_span


class ScheduleLength(Guess):
    """Gives a ``LambdaLR`` a length, so that it is fitted to the run like one that states it."""

    name = "schedule_length"

    def on_join(self) -> None:
        """Lets the schedule and the trainers ask for lengths."""
        self.script.schedule.lengths = self

    def span_of(self, scheduler: LRScheduler, trainer_steps: int | None = None) -> Span | None:
        """Returns the result of `inferred_span`."""
        return inferred_span(scheduler, trainer_steps)

    def on_stretched(self, span: Span, remedy: str) -> None:
        """Warns that an inferred length changes the rates."""
        self.warn(
            Reason.SCHEDULE_NOT_FITTED,
            f"the learning-rate function states no length, but seems to end after {span.length:,} "
            f"steps, so it is stretched to end with the run; {remedy}",
        )


def inferred_span(scheduler: LRScheduler, trainer_steps: int | None = None) -> Span | None:
    """Returns the stated phases of a schedule, or else those that its function seems to have."""
    return stated_span(scheduler, trainer_steps, _infer_phases)


def _infer_phases(factor: Factor, trainer_steps: int | None) -> Span | None:
    if phases := span_in_keywords(factor):  # Scripts copy the functions of transformers.
        return phases
    if trainer_steps is None or trainer_steps < 1:
        return None
    # Assume that any other function ends at the trainer's limit if it is still high halfway there
    # and has decayed at the limit. This excludes shorter schedules and inverse square roots.
    end = trainer_steps - 1
    early, middle, late, last = (factor(int(part * end)) for part in (0.1, 0.5, 0.75, 1.0))
    is_high_halfway = middle >= 0.2 * early
    has_decayed = middle >= late >= last and last < 0.5 * middle
    if not (is_high_halfway and has_decayed):
        return None
    # The warm-up ends at the first step after which the rate no longer rises.
    peak = bisect.bisect(range(end // 2), False, key=lambda step: factor(step + 1) <= factor(step))
    return Span(end, peak)
