"""Corrects the timestamps of records that were written with a skewed clock. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, TypeVar

from diloco_fleet.chaos.process.point_faults import Skew
from diloco_fleet.report.records import Evaluation, Mark, Round, RunMetrics, Step
from diloco_fleet.run_files import EVALUATOR

_SLACK_S: Final = 1.0

T = TypeVar("T", Step, Round, Mark, Evaluation)


def with_true_times(metrics: RunMetrics, skews: Sequence[Skew]) -> RunMetrics:
    """Returns the metrics with the injected clock offsets removed.

    A record is corrected if its timestamp lies in the skewed interval as the skewed clock showed
    it. If the offset is shorter than the interval, records near the edges are ambiguous.
    """
    if not skews:
        return metrics

    def right(process: str, record: T) -> T:
        for skew in skews:
            true = record.time - skew.offset_s
            if skew.process == process and skew.begin - _SLACK_S <= true <= skew.end + _SLACK_S:
                return replace(record, time=true)
        return record

    return replace(
        metrics,
        steps={
            name: tuple(right(name, step) for step in steps)
            for name, steps in metrics.steps.items()
        },
        rounds=tuple(right(entry.synchronizer, entry) for entry in metrics.rounds),
        marks={
            name: tuple(right(name, mark) for mark in marks)
            for name, marks in metrics.marks.items()
        },
        evaluations=tuple(right(EVALUATOR, entry) for entry in metrics.evaluations),
    )
