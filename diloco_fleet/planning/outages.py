"""Slice failures and repairs, and the resulting stepping times (paper sections 3.3 and E.1).

Chips are not simulated individually. The minimum of independent exponential times is exponential,
so one draw gives the time at which a learner loses its next slice.
"""

import heapq
import math
import random
from collections.abc import Iterator
from typing import NamedTuple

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


class Stretch(NamedTuple):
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
    num_slices = model.num_slices(chips)
    slice_mtbi_s = model.mtbi * num_slices / chips
    returns: list[float] = []  # A heap with the repair time of each failed slice.

    def draw_failure(now: float) -> float:
        """Draws the next failure time. It is memoryless, so any change may redraw it."""
        rate = (num_slices - len(returns)) / slice_mtbi_s
        return now + rng.expovariate(rate) if rate else math.inf

    now = 0.0
    fails_at = draw_failure(now)
    while now < until_s:
        if len(returns) == num_slices:  # It waits until the first slice is repaired and added.
            now += max(returns[0] - now, 0.0) + model.upscale
        else:
            end = min(fails_at, until_s)
            if returns:
                num_steps = math.ceil(max(returns[0] - now, 0.0) / model.step)
                end = min(end, now + num_steps * model.step)
            is_cut = end == fails_at and end < until_s
            if end > now:
                yield Stretch(now, end, (num_slices - len(returns)) / num_slices, is_cut)
            if end == until_s:
                return
            if is_cut and not model.elastic:
                now = end + model.restart
                fails_at = draw_failure(now)
                continue
            now = end + (model.downscale if is_cut else model.upscale)
        # During the stop, slices still fail, and repaired ones rejoin.
        while fails_at <= now:
            heapq.heappush(returns, fails_at + draw_away_s(model, rng))
            fails_at = draw_failure(fails_at)
        if returns and returns[0] <= now:
            while returns and returns[0] <= now:
                heapq.heappop(returns)
            fails_at = draw_failure(now)
