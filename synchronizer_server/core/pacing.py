"""Pace of the fleet: three moving averages, the grace window, and when rounds open.

The grace window is Eq. 3 in section 3.2 of the paper.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.settings import RunSettings

RECENT_STEPS: Final = 5
"""Number of report intervals whose median is a learner's step time."""

SLOWER: Final = 1.1
"""A learner counts as slower if its steps take over this many times as long as the fleet's."""

_FEWEST_TO_COMPARE: Final = 3
_FASTEST: Final = 32.0


def sorted_fleet_step_s(steps: Sequence[float]) -> float | None:
    """The median of the learners' ascending step times, seconds; None if there are none.

    For an even count it is the mean of the middle two, or the faster one if the other is `SLOWER`,
    so that one slow learner of two does not set the pace. With three or more, the faster one counts
    as at least 1/32 of that mean, so that implausibly fast reports do not set it either.
    """
    if not steps:
        return None
    low = steps[(len(steps) - 1) // 2]
    high = steps[len(steps) // 2]
    if low == high:
        return low
    if len(steps) >= _FEWEST_TO_COMPARE:
        low = max(low, (low + high) / 2 / _FASTEST)
    return low if high > SLOWER * low else (low + high) / 2


@dataclass(slots=True)
class Pace:
    """Moving averages in seconds; None before the first value.

    Attributes:
        num_fragments: fragments in the layout, P; it can be fewer than the settings ask for.
        step_s: xi_step, inner step of the median live learner.
        quorum_s: xi_quorum, opening of a round to its K-th fresh report.
        sync_s: xi_sync, end of the grace window to published.
    """

    settings: RunSettings
    num_fragments: int
    step_s: float | None = None
    quorum_s: float | None = None
    sync_s: float | None = None

    def observe_step(self, seconds: float) -> None:
        """Records the median step time of the live learners."""
        self.step_s = self._average(self.step_s, seconds)

    def observe_quorum(self, seconds: float) -> None:
        """Records how long a round waited for its quorum."""
        self.quorum_s = self._average(self.quorum_s, seconds)

    def observe_sync(self, seconds: float) -> None:
        """Records the time from the end of a round's grace window to its publication."""
        self.sync_s = self._average(self.sync_s, seconds)

    def grace_s(self) -> float:
        """Grace window: clip(gamma * (tau*step - quorum - sync), grace_min*step, step), seconds.

        The floor deviates from Eq. 3 when the slack is negative. It only delays the update and
        blocks no learner, whereas a round with a single contributor harms the model.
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

    def round_s(self) -> float:
        """The planned time between two rounds, seconds. Each needs a new step."""
        return max(self.opening_interval_s(), self.step_s or 0.0)

    def full_sync_s(self) -> float:
        """The planned time between two merges of a fragment, seconds."""
        return self.opening_interval_s() * self.num_fragments

    def on_time_s(self, others_s: float) -> float:
        """How long a push may take without setting the pace, seconds.

        Args:
            others_s: the time of the slowest other push that was on time.
        """
        in_flight_s = self.settings.overlap * self.opening_interval_s()
        return max(in_flight_s, 2.0 * others_s, 0.5 * self.settings.push_floor_s)

    def startup_grace_s(self, committed: int) -> float:
        """Grace window while there is no estimate, at ``committed`` global steps, seconds."""
        if not self.settings.grace:
            return 0.0
        # After a restart the learners are already running, so they return soon or not at all.
        return self.settings.heartbeat_timeout_s if committed else self.settings.startup_wait_s

    def next_opening(self, planned_at: float, now: float) -> float:
        """When the next round may open, given that the one due at ``planned_at`` opens now.

        The interval counts from the planned time. Otherwise one late round would delay all later
        ones, and H would drift upwards.
        """
        interval = self.opening_interval_s()
        return max(planned_at, now - 0.5 * interval) + interval

    def push_limit_s(self, usual_transfer_s: float | None) -> float:
        """The adaptive time limit of a push, seconds. `push_deadlines` says what extends it.

        Until a step time is measured, the heartbeat timeout stands in for it.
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
