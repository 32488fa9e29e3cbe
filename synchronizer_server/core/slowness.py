"""Judges whether waiting for one process, such as a standby or a shard, slows the rounds."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import fmean, median_low
from typing import Final

WINDOW_ROUNDS: Final = 5
WINDOW_S: Final = 5.0
"""A verdict covers at least this many rounds and seconds, so that a hiccup does not count."""

_SLOW_PACE: Final = 0.8
_LEAST_WAIT_S: Final = 0.25
"""A tiny model's steps are shorter than a healthy write, so shorter waits never count."""
_RELIEF: Final = 0.7
"""A slow process counts as slow until it is this far below the thresholds."""


@dataclass(frozen=True, slots=True)
class Slowdown:
    """The cost of a slow process.

    Attributes:
        wait_s: how long a round waits for it, seconds.
        lost_share: the share of their pace that the rounds lose, from 0 to 1.
    """

    wait_s: float
    lost_share: float

    def __str__(self) -> str:
        return (
            f"each round waits {self.wait_s:.2g} s for it, which slows the rounds to "
            f"{1 - self.lost_share:.0%} of their pace"
        )


def _median_of_pairs(times_s: Sequence[float]) -> float:
    """Ignores a single hiccup, but not two rounds in flight that wait long and briefly in turn."""
    return median_low(map(fmean, pairwise(times_s)))


@dataclass(slots=True)
class SlowMeter:
    """Calls a process slow if the rounds fall behind their plan, and mostly wait for it.

    Attributes:
        average: reduces the times of a window's rounds to one.
        slowdown: the latest verdict; None if the process is not slow.
    """

    average: Callable[[Sequence[float]], float] = _median_of_pairs
    slowdown: Slowdown | None = None
    _waits_s: list[float] = field(default_factory=list)
    _intervals_s: list[float] = field(default_factory=list)
    _last_at: float | None = None

    def add_round(self, wait_s: float, *, round_s: float, now: float) -> bool:
        """Records a committed round, and returns whether that led to a new verdict.

        Args:
            wait_s: how long the round waited for the process, seconds.
            round_s: the planned time between two rounds, seconds; 0 if it is unknown.
            now: monotonic seconds.
        """
        if self._last_at is not None:
            self._waits_s.append(wait_s)
            self._intervals_s.append(now - self._last_at)
        self._last_at = now
        if len(self._waits_s) < WINDOW_ROUNDS or sum(self._intervals_s) < WINDOW_S:
            return False
        usual_wait_s = self.average(self._waits_s)
        self.slowdown = self._judge(usual_wait_s, self.average(self._intervals_s), round_s)
        self._waits_s.clear()
        self._intervals_s.clear()
        return True

    def _judge(self, wait_s: float, interval_s: float, round_s: float) -> Slowdown | None:
        scale = 1.0 if self.slowdown is None else _RELIEF
        if not interval_s or wait_s < scale * max(_LEAST_WAIT_S, interval_s / 2):
            return None
        lost_share = 1 - max(round_s, interval_s - wait_s) / interval_s
        return Slowdown(wait_s, lost_share) if lost_share > scale * (1 - _SLOW_PACE) else None
