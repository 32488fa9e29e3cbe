"""Pace of the fleet: three moving averages, the grace window, and when rounds open.

Paper section 2, Eq. 3; design section 4, steps 1 and 3.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.settings import RunSettings

RECENT_STEPS: Final = 5
"""A learner's own step time is the median of so many intervals between its reports."""

_MOST_ABOVE_LOW: Final = 1.1
_FEWEST_TO_COMPARE: Final = 3
_FASTEST: Final = 32.0


def fleet_step_s(own_steps_s: Iterable[float]) -> float | None:
    """Median of the learners' own step times, seconds; None without any.

    Of an even number the mean of the two in the middle, but hardly above the faster one: else one
    slow learner of two would set the pace of the fleet. Of three and more each counts with no less
    than 1/32 of the median: nobody steps that much faster, and who says so must not set the pace.
    """
    return sorted_fleet_step_s(sorted(own_steps_s))


def sorted_fleet_step_s(steps: Sequence[float]) -> float | None:
    """`fleet_step_s` of step times in ascending order, at a cost that does not grow with them."""
    if not steps:
        return None
    low, high = steps[(len(steps) - 1) // 2], steps[len(steps) // 2]
    if low == high:
        return low
    if len(steps) >= _FEWEST_TO_COMPARE:
        low = max(low, (low + high) / 2 / _FASTEST)
    return min((low + high) / 2, _MOST_ABOVE_LOW * low)


@dataclass(slots=True)
class Pace:
    """Moving averages in seconds; None before the first value.

    Attributes:
        settings: settings of the run.
        num_fragments: fragments of the layout, P; the model may allow fewer than were asked for.
        step_s: xi_step, inner step of the median live learner.
        quorum_s: xi_quorum, opening of a round to its K-th fresh report.
        sync_s: xi_sync, end of the grace window to published.
    """

    settings: RunSettings
    num_fragments: int
    step_s: float | None = None
    quorum_s: float | None = None
    sync_s: float | None = None

    @property
    def known(self) -> bool:
        """True once there are estimates; before, the first round waits for all learners."""
        return self.step_s is not None and self.sync_s is not None

    def observe_step(self, seconds: float) -> None:
        """Takes the median step time of the live learners."""
        self.step_s = self._average(self.step_s, seconds)

    def observe_quorum(self, seconds: float) -> None:
        """Takes the time that a round waited for its quorum."""
        self.quorum_s = self._average(self.quorum_s, seconds)

    def observe_sync(self, seconds: float) -> None:
        """Takes the time that a round took from the end of its grace window to published."""
        self.sync_s = self._average(self.sync_s, seconds)

    def grace_s(self) -> float:
        """Grace window: clip(gamma * (tau*step - quorum - sync), grace_min*step, step), seconds.

        The floor deviates from Eq. 3 where the slack is negative: no learner waits for it, the
        update only comes later, and a round with one member harms the model.
        """
        if not self.settings.grace or self.step_s is None:
            return 0.0
        slack = self.settings.overlap * self.step_s - (self.quorum_s or 0.0) - (self.sync_s or 0.0)
        shortest = self.settings.grace_min * self.step_s
        return min(max(self.settings.grace_gamma * slack, shortest), self.step_s)

    def opening_interval_s(self) -> float:
        """Shortest time between two openings, so that H inner steps pass between two merges."""
        if self.step_s is None:
            return 0.0
        return self.step_s * self.settings.sync_interval / self.num_fragments

    def startup_grace_s(self, committed: int) -> float:
        """Grace window while there is no estimate, at ``committed`` global steps, seconds."""
        if not self.settings.grace:
            return 0.0
        # After a restart the learners are at work already: they are back soon, or not at all.
        return self.settings.heartbeat_timeout_s if committed else self.settings.startup_wait_s

    def next_opening(self, planned_at: float, now: float) -> float:
        """When the next round may open, where the one planned for ``planned_at`` opens now.

        Against the plan rather than against this opening: a round that opened late because it
        waited for a learner must not put off all later ones, or H would drift upwards.
        """
        interval = self.opening_interval_s()
        return max(planned_at, now - 0.5 * interval) + interval

    def push_limit_s(self, usual_transfer_s: float | None) -> float:
        """How long a push may make no progress, and how long it may take at all, seconds.

        Until a step is measured nothing says what is late: it gets as long as a silent learner.
        """
        settings = self.settings
        if self.step_s is None:
            patience_s = settings.heartbeat_timeout_s
        else:
            patience_s = settings.overlap * self.step_s
        limit = max(settings.push_floor_s, patience_s, 4.0 * (usual_transfer_s or 0.0))
        return min(limit, settings.push_timeout_s)

    def _average(self, before: float | None, value: float) -> float:
        if before is None:
            return value
        return before + self.settings.smoothing * (value - before)
