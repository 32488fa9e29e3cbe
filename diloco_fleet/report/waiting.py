"""Sums how long merging waited, by reason, over the synchronizers' journals."""

from __future__ import annotations

from decoupled_diloco.telemetry.waits import Waits, WaitTime
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer


def wait_times(metrics: RunMetrics) -> tuple[WaitTime, ...]:
    """Sums up the waits of a run by reason, the longest sum first."""
    totals: dict[str, WaitTime] = {}
    for process in filter(is_synchronizer, metrics.marks):
        summary = metrics.summary_of(process)
        waits = Waits(summary.waits)
        waits.add(metrics.marks[process])
        commits = [x.time for x in metrics.rounds if x.synchronizer == process]
        waits.end_all(max([0.0, *commits, *(x.time for x in summary.rounds)]))
        for reason, own in waits.totals.items():
            totals[reason] = totals[reason] + own if reason in totals else own
    return tuple(sorted(totals.values(), key=lambda x: (-x.total_s, x.reason)))
