"""Maps a run's progress to the step of a learning-rate schedule, for scripts and all trainers.

They differ only in their unit. A script's scheduler and the shipped trainer count global steps.
Other trainers count the inner steps of a typical learner, of which a global step has H / P.
"""

import itertools
from collections.abc import Mapping
from dataclasses import dataclass

from decoupled_diloco.values.endings import RunProgress


@dataclass(frozen=True, slots=True)
class Span:
    """The phases of a finite schedule, in scheduler steps.

    Attributes:
        length: the step at which the final rate is reached.
        cooldown: length of a final decay that follows a constant phase.
    """

    length: int
    warmup: int = 0
    cooldown: int = 0


def length_of_run(progress: RunProgress, round_steps: float, total_tokens: int) -> float:
    """Returns the last step of a schedule of ``round_steps`` per global step; 0 without an end.

    With ``total_tokens`` it is an estimate, of which the position is the same share as the tokens.
    Learners that hold the same update get the same estimate, and so the same learning rate.
    Until a round has committed, the estimate is ``total_tokens``. For a schedule that begins with
    a branch, ``progress`` is the run's part since then.
    """
    if not total_tokens:
        return progress.last_step * round_steps
    reached = progress.global_step * round_steps
    return reached / progress.share if reached and progress.share else total_tokens


class ScheduleClock:
    """The position of the latest known global step, interpolated by local steps.

    Args:
        per_step: the schedule's steps per inner step.
        limit: the most to interpolate, so that a disconnected learner does not run ahead.
        round_steps: the schedule's steps per global step.
    """

    def __init__(self, per_step: float, limit: float, round_steps: float = 1) -> None:
        self._per_step = per_step
        self._limit = limit
        self._round_steps = round_steps
        self._last_seen = -1
        self._steps = 0

    def state_dict(self) -> dict[str, int]:
        """Returns the clock's state as integers."""
        return {"clock_heard": self._last_seen + 1, "clock_steps": self._steps}

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        """Restores the result of `state_dict`. Missing keys restart the clock."""
        self._last_seen = state.get("clock_heard", 0) - 1
        self._steps = max(state.get("clock_steps", 0), 0)

    def is_at(self, global_step: int) -> bool:
        """Whether the last `read` had this global step."""
        return global_step == self._last_seen

    def read(self, global_step: int) -> float:
        """Returns the estimate for the inner step that begins; call once per inner step."""
        if not self.is_at(global_step):
            self._last_seen = global_step
            self._steps = 0
        ahead = min(self._steps * self._per_step, self._limit)
        self._steps += 1
        return global_step * self._round_steps + ahead


def stretched(progress: float, span: Span | None, run_length: float) -> float:
    """Returns a schedule's step for the point ``progress`` steps into the run.

    Args:
        progress: the position in the run, in the schedule's unit.
        span: the schedule's phases, or None for an endless schedule, which is not stretched.
        run_length: the number of steps to stretch the span to, or 0 to keep its length.
    """
    if span is None or not run_length:
        return progress
    for (x0, y0), (x1, y1) in itertools.pairwise(_knots(span, run_length)):
        if progress < x1:
            return y0 + (progress - x0) * (y1 - y0) / (x1 - x0)
    return span.length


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
