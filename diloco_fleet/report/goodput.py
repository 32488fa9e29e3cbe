"""Goodput and uptime of a run, from the step records of its learners (paper section 3.3)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

from decoupled_diloco.telemetry.stepping import Interval, clip, length, stepping_intervals, union
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import FLEET


@dataclass(frozen=True, slots=True, kw_only=True)
class Stepping:
    """How much of the time was spent on inner steps.

    Attributes:
        window_s: length of the window.
        goodput: the learners' total time in inner steps, over planned learners times ``window_s``.
        uptime: share of the window in which at least one learner was stepping.
    """

    window_s: float
    goodput: float
    uptime: float


def measure_stepping(metrics: RunMetrics, num_learners: int) -> Stepping | None:
    """Computes goodput and uptime of ``num_learners`` planned learners.

    The window runs from the start of the fleet's first inner step to the last committed round. A
    resumed run has one window per session, and the time between sessions does not count.

    A summary keeps only a learner's longest gaps between steps. The others still lower the goodput,
    but not the uptime.

    Returns:
        The figures; None where no learner stepped before a committed round.
    """
    intervals = [_intervals(metrics, learner) for learner in metrics.learners]
    window_s = covered_s = 0.0
    stepping_s = -sum(summary.bridged_s for summary in metrics.summaries.values())
    for window in _windows(intervals, metrics):
        inside = [clip(periods, window) for periods in intervals]
        window_s += window[1] - window[0]
        stepping_s += sum(length(periods) for periods in inside)
        covered_s += length(union([period for periods in inside for period in periods]))
    if window_s <= 0.0:
        return None
    stepping_s = max(stepping_s, 0.0)
    return Stepping(
        window_s=window_s,
        goodput=stepping_s / (num_learners * window_s),
        uptime=covered_s / window_s,
    )


def _intervals(metrics: RunMetrics, learner: str) -> list[Interval]:
    summary = metrics.summary_of(learner)
    recent = stepping_intervals(metrics.steps.get(learner, ()), summary.last_step)
    return union([*summary.stepping, *recent])


def _windows(intervals: Sequence[Sequence[Interval]], metrics: RunMetrics) -> list[Interval]:
    begins = sorted(period[0] for periods in intervals for period in periods)
    commits = sorted(entry.time for entry in metrics.round_blocks)
    sessions = [mark.time for mark in metrics.marks_of(FLEET, "start")]
    bounds = [float("-inf"), *sorted(sessions)[1:], float("inf")]
    windows = []
    for start, stop in pairwise(bounds):
        first = next((begin for begin in begins if start <= begin < stop), None)
        last_index = bisect_right(commits, stop) - 1
        if first is not None and last_index >= 0 and commits[last_index] > first:
            windows.append((first, commits[last_index]))
    return windows
