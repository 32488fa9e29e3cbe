"""The time that a learner spent in inner steps, as intervals of unix time."""

import statistics
from collections.abc import Sequence
from typing import Final

from decoupled_diloco.telemetry.records import Step

GAP_FACTOR: Final = 5.0
"""A learner that ends no inner step for this many of its median steps was not stepping."""

Interval = tuple[float, float]


def stepping_intervals(records: Sequence[Step], previous: Step | None = None) -> list[Interval]:
    """Returns the time that one learner spent in inner steps, as disjoint sorted intervals.

    An inner step lasts from the end of the learner's previous step to its own end, including the
    pause of ``--pace``. Two kinds of step count only their own ``step_s``, capped at the median
    step: the first after a process start, and one that follows a gap of more than ``GAP_FACTOR``
    median steps. Waiting thus does not count as stepping.

    Args:
        records: consecutive steps.
        previous: the step before them, if there is one.
    """
    if not records:
        return []
    median_s = statistics.median(record.step_s for record in records)
    intervals: list[Interval] = []
    for record in records:
        begin = record.time - min(record.step_s, median_s)
        if (
            previous is not None
            and previous.process_run == record.process_run
            and 0.0 <= record.time - previous.time <= GAP_FACTOR * median_s
        ):
            begin = previous.time
        intervals.append((begin, record.time))
        previous = record
    return union(intervals)


def bridge_gaps(intervals: Sequence[Interval], num_kept: int) -> list[Interval]:
    """Joins disjoint sorted intervals across all but the ``num_kept`` longest gaps."""
    by_gap = sorted(range(1, len(intervals)), key=lambda n: intervals[n - 1][1] - intervals[n][0])
    firsts = [0, *sorted(by_gap[:num_kept])]
    lasts = [n - 1 for n in (*firsts[1:], len(intervals))]
    return [
        (intervals[first][0], intervals[last][1]) for first, last in zip(firsts, lasts, strict=True)
    ]


def union(intervals: Sequence[Interval]) -> list[Interval]:
    """Returns the union of intervals as disjoint sorted ones."""
    merged: list[Interval] = []
    for begin, end in sorted(intervals):
        if merged and begin <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(merged[-1][1], end))
        elif end > begin:
            merged.append((begin, end))
    return merged


def clip(intervals: Sequence[Interval], window: Interval) -> list[Interval]:
    """Returns the parts of intervals that lie in a window."""
    cut = [(max(begin, window[0]), min(end, window[1])) for begin, end in intervals]
    return [(begin, end) for begin, end in cut if end > begin]


def length(intervals: Sequence[Interval]) -> float:
    """Returns the total length of disjoint intervals, in seconds."""
    return sum(end - begin for begin, end in intervals)
