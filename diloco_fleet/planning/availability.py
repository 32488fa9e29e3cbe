"""Goodput and uptime (paper section 3.3, Table 1)."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from diloco_fleet.planning.timeline import Floats, Interval, Timeline


@dataclass(frozen=True, slots=True, kw_only=True)
class Availability:
    """Goodput and uptime of one simulation.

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
