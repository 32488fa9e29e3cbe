"""Slice failures and repairs, and the resulting stepping times (paper sections 3.3 and E.1).

Chips are not simulated individually. The minimum of independent exponential times is exponential,
so one draw gives the time at which a learner loses its next slice.
"""

import heapq
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass

from diloco_fleet.planning.model import FleetModel


def draw_away_s(model: FleetModel, rng: random.Random) -> float:
    """Draws the repair time of a failed slice from an exponentiated Weibull, in seconds."""
    # Inverse CDF. expm1 computes 1 - u ** (1 / a) without losing precision near 1.
    survives = -math.expm1(math.log(1.0 - rng.random()) / model.return_power)
    return model.return_scale * math.pow(-math.log(survives), 1.0 / model.return_shape)


def episodes(every_s: float, for_s: float, rng: random.Random) -> Iterator[tuple[float, float]]:
    """Yields an endless series of (begin, end) episodes that last ``for_s`` seconds each.

    The gaps are exponential with mean ``every_s``. If that is infinite, so are the times.
    """
    end = 0.0
    while True:
        begin = end + every_s * rng.expovariate(1.0)
        end = begin + for_s
        yield begin, end


@dataclass(frozen=True, slots=True)
class Stretch:
    """An interval in which a learner steps with a fixed set of slices.

    Attributes:
        begin_s: start, seconds.
        end_s: end, seconds.
        share: share of the learner's slices that take part.
        is_cut: whether a failure ends the interval, which loses the step in progress.
    """

    begin_s: float
    end_s: float
    share: float
    is_cut: bool


def stretches(
    model: FleetModel, chips: float, until_s: float, rng: random.Random
) -> Iterator[Stretch]:
    """Yields, in order, the intervals in which a learner steps.

    The learner starts with all slices. A failure stops it immediately, for `downscale` or `restart`
    seconds. Repaired slices are added at the end of a step, which stops it for `upscale` seconds.
    Failures and repairs during a stop cause no further stop. A learner without slices waits for
    one. The last stretch ends at `until_s`, uncut.

    Args:
        model: the failure model.
        chips: the learner's chips, which are divided into equal slices.
        until_s: end of the simulated time, seconds.
        rng: source of randomness.
    """
    learner = _Learner(model, chips, rng)
    while learner.now < until_s:
        stretch = learner.step_on(until_s)
        if stretch.end_s > stretch.begin_s:
            yield stretch


class _Learner:
    """The slices of a learner at an instant."""

    def __init__(self, model: FleetModel, chips: float, rng: random.Random) -> None:
        self._model = model
        self._rng = rng
        self.now = 0.0
        self._num_up = self._num_slices = model.num_slices(chips)
        self._slice_mtbi_s = model.mtbi * self._num_slices / chips
        self._returns: list[float] = []
        self._fails_at = math.inf
        self._draw()

    def step_on(self, until_s: float) -> Stretch:
        """Steps until a slice fails or returns, then pauses to reconfigure."""
        begin = self.now
        if not self._num_up:  # It waits until the first slice is repaired and added.
            self._stop(max(self._returns[0] - begin, 0.0) + self._model.upscale)
            return Stretch(begin, begin, share=0.0, is_cut=False)
        num_up = self._num_up
        end = min(self._fails_at, until_s)
        if self._returns:
            num_steps = math.ceil(max(self._returns[0] - begin, 0.0) / self._model.step)
            end = min(end, begin + num_steps * self._model.step)
        self.now = end
        is_cut = end == self._fails_at and end < until_s
        if is_cut and not self._model.elastic:
            self.now += self._model.restart
            self._draw()
        elif is_cut:
            self._stop(self._model.downscale)
        elif end < until_s:
            self._stop(self._model.upscale)
        return Stretch(begin, end, num_up / self._num_slices, is_cut)

    def _stop(self, seconds: float) -> None:
        """Advances time without stepping. Slices still fail, and repaired ones rejoin."""
        end = self.now + seconds
        while self._fails_at <= end:
            heapq.heappush(self._returns, self._fails_at + draw_away_s(self._model, self._rng))
            self._num_up -= 1
            self.now = self._fails_at
            self._draw()
        self.now = end
        before = self._num_up
        while self._returns and self._returns[0] <= end:
            heapq.heappop(self._returns)
            self._num_up += 1
        if self._num_up != before:
            self._draw()

    def _draw(self) -> None:
        """Draws the next failure time. It is memoryless, so any change may redraw it."""
        rate = self._num_up / self._slice_mtbi_s
        self._fails_at = self.now + self._rng.expovariate(rate) if rate else math.inf
