"""Decides when rounds wait for a standby outside the in-sync set, and when a slow one is dropped.

A standby enters the set at a moment when it has every round. If its acknowledgements take longer
than a round, that moment never comes, even though the standby keeps pace. Rounds therefore wait for
a standby whose lag is small and has stopped shrinking.

A standby that was dropped for being slow gets a trial in the same way, and returns only if the
rounds then keep their pace. The in-sync set does not change for a trial. The pause before the next
attempt doubles with each failure.
"""

import math
from dataclasses import dataclass, field
from typing import Final

from synchronizer_server.core.slowness import Slowdown, SlowMeter

MAX_AWAITED_ROUNDS: Final = 64
"""The largest lag that the rounds wait for. A link that is too narrow leaves a larger one."""

FIRST_PAUSE_S: Final = 60.0
LONGEST_PAUSE_S: Final = 16 * FIRST_PAUSE_S

_STEADY_ROUNDS: Final = 8
"""A lag is steady if it changes by at most one round in so many."""


@dataclass(slots=True)
class StandbyPace:
    """How one standby keeps up, across its streams.

    Attributes:
        is_awaited: whether rounds wait for it although it is not in the in-sync set.
        dropped_for: the slowdown for which it is kept out of that set; None if it may enter.
        meter: its ``slowdown`` is None if it does not slow the rounds, or only during its trials.
    """

    is_awaited: bool = False
    dropped_for: Slowdown | None = None
    meter: SlowMeter = field(default_factory=SlowMeter)
    _sample: tuple[int, int] | None = None  # the leader's position, and the lag then
    _entered_at: float = -math.inf
    _paused_until: float = 0.0
    _pause_s: float = FIRST_PAUSE_S

    def on_acked(self, position: int, lag: int, now: float) -> None:
        """Records an acknowledgement from outside the set, ``lag`` rounds behind ``position``."""
        if now < self._entered_at + FIRST_PAUSE_S:
            self.give_up(now)  # It was too slow to stay, so the wait was in vain.
        if self.is_awaited or now < self._paused_until:
            return
        is_near = self._is_steady(position, lag) and lag <= MAX_AWAITED_ROUNDS
        self.is_awaited = is_near or (self.dropped_for is not None and not lag)
        if self.is_awaited and self.dropped_for is not None:
            self.meter = SlowMeter()

    def _is_steady(self, position: int, lag: int) -> bool:
        earlier_position, earlier_lag = self._sample = self._sample or (position, lag)
        if (num_rounds := position - earlier_position) < _STEADY_ROUNDS:
            return False
        self._sample = position, lag
        return abs(lag - earlier_lag) * _STEADY_ROUNDS <= num_rounds

    def on_released(self, wait_s: float, *, round_s: float, drops_slow: bool, now: float) -> None:
        """Records how long a round waited for it. See `SlowMeter.add_round`."""
        if self.dropped_for is not None and not self.is_awaited:
            return
        if not self.meter.add_round(wait_s, round_s=round_s, now=now):
            return
        if self.meter.slowdown is None:
            self.dropped_for = None
        elif drops_slow:
            self.dropped_for = self.meter.slowdown
            self.meter = SlowMeter()
            self.give_up(now)

    def on_entered(self, now: float) -> None:
        """Ends the wait, because the standby has entered the set."""
        self.stop_waiting()
        self._entered_at = now

    def stop_waiting(self) -> None:
        """Ends the wait without a verdict, as a new stream does."""
        self.is_awaited = False
        self._sample = None
        self._entered_at = -math.inf

    def give_up(self, now: float) -> None:
        """Ends the wait as a failure, and pauses before the next one."""
        self.stop_waiting()
        self._paused_until = now + self._pause_s
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)
