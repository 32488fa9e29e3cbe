"""Finds learners whose learning rates differ widely at the same global step."""

from dataclasses import dataclass
from typing import Final, NamedTuple

_FACTOR: Final = 3.0
_MIN_SHARE_OF_PEAK: Final = 0.1
"""A smaller difference does not matter, as at either end of a schedule."""
_MIN_REPORTS: Final = 3
_KEPT_STEPS: Final = 1024


class Rate(NamedTuple):
    """A learning rate, and the learner that used it."""

    value: float
    learner_id: str


class Comparison(NamedTuple):
    """The learners' rates at one global step.

    Attributes:
        global_step: that step.
        low: one learner stayed at or below this rate.
        high: one learner stayed at or above this rate.
        differs: whether these are far apart.
    """

    global_step: int
    low: Rate
    high: Rate
    differs: bool = False


@dataclass(slots=True)
class _Window:
    global_step: int
    lowest: float
    highest: float
    last: float
    num_reports: int


class RateJudge:
    """Compares the ranges of rates that the learners use at each global step.

    A learner's range includes its last report before that global step and its first after it. A
    schedule that lags by a step, jumps, or moves between global steps therefore never differs from
    itself, whatever the learners' speeds.
    """

    def __init__(self) -> None:
        self._windows: dict[str, _Window] = {}
        self._steps: dict[int, Comparison] = {}
        self._peak = 0.0

    def observe(
        self, learner_id: str, global_step: int, rate: float, *, may_warm_up: bool = False
    ) -> Comparison | None:
        """Records a report. Returns a comparison if it ends a global step that a peer has ended.

        With ``may_warm_up``, the learner is left out while its rate rises.
        """
        self._peak = max(self._peak, rate)
        if (window := self._windows.get(learner_id)) is None:
            self._windows[learner_id] = _Window(global_step, rate, rate, rate, 1)
            return None
        window.lowest = min(window.lowest, rate)
        window.highest = max(window.highest, rate)
        window.num_reports += 1
        before = window.last
        window.last = rate
        if global_step == window.global_step:
            return None
        lowest, highest = sorted((before, rate))
        self._windows[learner_id] = _Window(global_step, lowest, highest, rate, 2)
        is_warming_up = may_warm_up and window.lowest < rate == window.highest
        if window.num_reports < _MIN_REPORTS or is_warming_up:
            return None
        return self._compare(learner_id, window)

    def forget(self, learner_id: str) -> None:
        """Drops a learner whose report stream has ended."""
        self._windows.pop(learner_id, None)

    def _compare(self, learner_id: str, window: _Window) -> Comparison | None:
        step = window.global_step
        low = Rate(window.highest, learner_id)
        high = Rate(window.lowest, learner_id)
        if (peers := self._steps.get(step)) is None:
            self._steps[step] = Comparison(step, low, high)
            if len(self._steps) > _KEPT_STEPS:
                del self._steps[next(iter(self._steps))]
            return None
        low = min(low, peers.low)
        high = max(high, peers.high)
        matters = high.value - low.value >= _MIN_SHARE_OF_PEAK * self._peak
        result = Comparison(step, low, high, matters and high.value > _FACTOR * low.value)
        self._steps[step] = result
        return result
