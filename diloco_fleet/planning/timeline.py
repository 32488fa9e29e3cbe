"""When each inner step of a learner ends, and the goodput and uptime that follow.

A learner never waits for the synchronizer, so its steps are known before any round is simulated.
"""

import math
import random
from array import array
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import NormalDist
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.outages import Stretch, episodes, stretches

Floats = NDArray[np.float64]
Integers = NDArray[np.signedinteger[Any]]
Interval = tuple[float, float]
"""Begin and end, seconds."""

_GRID_S: Final = 2.0**-26
_ROUNDING_S: Final = 1e-6


def on_grid[SecondsT: (float, Floats)](seconds: SecondsT) -> SecondsT:
    """Rounds down to 15 ns. Sums of such times are exact, so equal steps are measured as equal."""
    return seconds // _GRID_S * _GRID_S


def source(model: FleetModel, purpose: str, index: int = 0) -> random.Random:
    """Returns a generator for one purpose and learner, so adding others changes no draws."""
    return random.Random(f"{model.seed}/{purpose}/{index}")


class StepTimes:
    """Step durations of learner ``index`` in a fleet of ``num_learners`` planned learners.

    Attributes:
        is_constant: True if every step takes `FleetModel.step`.
    """

    def __init__(self, model: FleetModel, index: int, num_learners: int) -> None:
        self._model = model
        self._rng = source(model, "steps", index)
        self._chips = model.chips / num_learners
        behind = index % num_learners / max(num_learners - 1, 1)
        self._usual_s = model.step * (1.0 + model.speed_spread * behind)
        if index < model.stragglers:
            self._usual_s *= model.slowdown
        rng = source(model, "slowdowns", index)
        self._slowdowns = episodes(model.slowdown_every, model.slowdown_for, rng)
        self._slow = next(self._slowdowns)
        varies = model.chip_jitter or model.step_jitter or self._slow[0] < model.duration
        self.is_constant = self._usual_s == model.step and not varies

    def draw(self, now: float) -> float:
        """Draws the seconds of a step that begins at ``now``, which must never decrease."""
        model = self._model
        seconds = self._usual_s
        while self._slow[1] <= now:
            self._slow = next(self._slowdowns)
        if self._slow[0] <= now:
            seconds *= model.slowdown
        if model.step_jitter:
            seconds *= self._rng.lognormvariate(-(model.step_jitter**2) / 2, model.step_jitter)
        if model.chip_jitter:
            # One draw gives the slowest of n chips: its CDF is the n-th power of a chip's.
            above = -math.expm1(-self._rng.expovariate(1.0) / self._chips)
            seconds *= math.exp(-model.chip_jitter * NormalDist().inv_cdf(above))
        return seconds


class StepClock:
    """Fits steps into a learner's stretches. A failure voids a step; other stops pause it."""

    def __init__(self, stepping: Iterable[Stretch]) -> None:
        self._stretches = iter(stepping)
        self._current = next(self._stretches, None)

    def step(self, begin_s: float, seconds: float) -> tuple[float, float]:
        """Returns a step's end and the share of slices that ran it, or (inf, 0) if time is up."""
        left_s = seconds
        while (stretch := self._current) is not None:
            begin_s = max(begin_s, stretch.begin_s)
            if begin_s + left_s <= stretch.end_s + _ROUNDING_S:
                return begin_s + left_s, stretch.share
            left_s = seconds if stretch.is_cut else left_s - max(stretch.end_s - begin_s, 0.0)
            self._current = next(self._stretches, None)
        return math.inf, 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeline:
    """The steps that one learner's chips can complete, whether or not a process runs on them.

    Attributes:
        ends: [steps], end of each step, seconds.
        samples: [steps], batch size of each step, reduced in proportion to missing slices.
        stepping: [stretches, 4]: begin, end, end of the work kept (seconds), share of slices.
        allocated: the intervals in which the chips belong to the run.
        alive: the intervals in which a process runs on them.
    """

    ends: Floats
    samples: Integers
    stepping: Floats
    allocated: list[Interval]
    alive: list[Interval]


def make_timeline(model: FleetModel, index: int, num_learners: int) -> Timeline:
    """Draws the timeline of a learner; those from ``num_learners`` on are scavenged."""
    rng = source(model, "failures", index)
    drawn = list(stretches(model, model.chips / num_learners, model.duration + model.step, rng))
    begin, end, share, is_cut = np.array(drawn).T
    times = StepTimes(model, index, num_learners)
    if times.is_constant:
        counts = ((end - begin + _ROUNDING_S) // model.step).astype(np.int64)
        within = np.arange(1, counts.sum() + 1) - np.repeat(counts.cumsum() - counts, counts)
        ends = np.repeat(on_grid(begin), counts) + within * on_grid(model.step)
        shares = np.repeat(share, counts)
    else:
        ends, shares = _one_by_one(times, StepClock(drawn))
    # A paused step is still lost if a failure comes before its end.
    num_done = np.searchsorted(ends, end, side="right")
    next_cut = np.minimum.accumulate(np.where(is_cut, end, math.inf)[::-1])[::-1]
    is_lost = next_cut < np.append(ends, math.inf)[num_done]
    kept = np.where(is_lost, np.maximum(np.append(0.0, ends)[num_done], begin), end)
    # Learners are not in phase: at time 0 each is somewhere in its first step.
    phase = on_grid(source(model, "phase", index).random() * float(min([model.step, *ends[:1]])))
    # Rounding the running sum lets even a small batch shrink by the right share.
    samples = np.diff(np.rint(np.cumsum(shares * model.batch_size)), prepend=0.0)
    allocated = [(0.0, math.inf)] if index < num_learners else _nights(model)
    return Timeline(
        ends=ends - phase,
        samples=samples.clip(1, model.batch_size).astype(np.int32),
        stepping=np.stack([begin - phase, end - phase, kept - phase, share], axis=1),
        allocated=allocated,
        alive=_between_crashes(model, index, allocated),
    )


def _one_by_one(times: StepTimes, clock: StepClock) -> tuple[Floats, Floats]:
    ends = array("d")
    shares = array("d")
    now, share = clock.step(0.0, times.draw(0.0))
    while now < math.inf:
        ends.append(now)
        shares.append(share)
        now, share = clock.step(now, times.draw(now))
    return on_grid(np.array(ends, dtype=np.float64)), np.array(shares)


def _nights(model: FleetModel) -> list[Interval]:
    dusks = np.arange(model.day, model.duration, model.day + model.night).tolist()
    return [(dusk, dusk + model.night) for dusk in dusks]


def _between_crashes(model: FleetModel, index: int, allocated: list[Interval]) -> list[Interval]:
    rng = source(model, "crashes", index)
    alive = []
    for begin, end in allocated:
        length = min(end, model.duration) - begin
        back = 0.0
        for died, restarted in episodes(model.crash_every, model.restart, rng):
            if died >= length:
                break
            alive.append((begin + back, begin + died))
            back = restarted
        if back < length:
            alive.append((begin + back, end))
    return alive


@dataclass(frozen=True, slots=True, kw_only=True)
class Availability:
    """Goodput and uptime of one simulation (paper section 3.3, Table 1).

    Attributes:
        goodput: share of the allocated chip time that went into completed steps. A step with
            missing slices counts proportionally less.
        uptime: share of the time in which at least one learner was stepping.
        downtime_s: time in which no learner was stepping, seconds.
    """

    goodput: float
    uptime: float
    downtime_s: float


def measure_availability(
    timelines: Sequence[Timeline], training: Sequence[Sequence[Interval]], until_s: float
) -> Availability:
    """Measures goodput and uptime over the first ``until_s`` seconds.

    Args:
        timelines: the steps that each learner's chips could complete.
        training: the intervals in which each learner's process had joined and recovered.
        until_s: end of the simulated time.
    """
    useful_s = allocated_s = 0.0
    stepping = []
    for timeline, intervals in zip(timelines, training, strict=True):
        allocated_s += sum(min(b, until_s) - min(a, until_s) for a, b in timeline.allocated)
        starts = timeline.stepping[:, 0].copy()
        for begin, end in intervals:
            low, high = np.searchsorted(starts, (begin, end))
            within = timeline.stepping[max(low - 1, 0) : high]
            times = within[:, :3].clip(begin, min(end, until_s))
            useful_s += float(np.sum((times[:, 2] - times[:, 0]) * within[:, 3]))
            stepping.append(times[times[:, 1] > times[:, 0], :2])
    return summarize(useful_s / allocated_s, np.concatenate(stepping), until_s)


def summarize(goodput: float, stepping: Floats, until_s: float) -> Availability:
    """Computes uptime from ``stepping`` ([intervals, 2], seconds, in any order)."""
    begins = np.append(np.sort(stepping[:, 0]), until_s)
    ends = np.append(0.0, np.sort(stepping[:, 1]))
    downtime_s = float(np.sum((begins - ends).clip(min=0.0)))
    return Availability(goodput=goodput, uptime=1.0 - downtime_s / until_s, downtime_s=downtime_s)
