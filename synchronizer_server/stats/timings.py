"""Durations and failures of the leader's work. They are only reported and never affect it."""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean, median_low
from typing import Final

from prometheus_client import Histogram

from decoupled_diloco.errors import Reason
from decoupled_diloco.machine import free_disk
from decoupled_diloco.telemetry.metrics import MetricSpec
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.health.verdict import describe_hang
from synchronizer_server.core.rounds import Round
from synchronizer_server.core.state import CoreState
from synchronizer_server.runner import Runner
from synchronizer_server.stats import metric_table

_BUCKETS_S: Final = (
    *(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5),
    *(1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0),
)
_PACE_ROUNDS: Final = 64
_OUTAGE_ROUNDS: Final = 5
_RECENT_ROUNDS: Final = 9

INTERVAL_S: Final = 1.0


@dataclass
class StoreWatch:
    """Queues a query of the free space behind the store's jobs, and times its answer.

    Attributes:
        runner: runs the store's jobs, in order.
        folder: the store's directory.
        clock: monotonic seconds.
        free_bytes: the newest answer; None before the first, or if the volume does not tell.
    """

    runner: Runner
    folder: Path
    clock: Callable[[], float]
    free_bytes: int | None = None
    _asked_at: float = 0.0
    _limit_s: float = math.inf

    async def run(self, limit_s: Callable[[], float]) -> None:
        """Asks every `INTERVAL_S` until cancelled.

        Args:
            limit_s: returns how long the jobs that are queued now may take, in seconds. A query
                keeps its limit, so a write still hangs after its process has changed roles.
        """
        while True:
            self._asked_at = self.clock()
            self._limit_s = limit_s()
            self.free_bytes = await self.runner.submit(partial(free_disk, self.folder))
            self._limit_s = math.inf
            await asyncio.sleep(INTERVAL_S)

    def describe_hang(self) -> str:
        """Describes the hang; empty while the store answers in time."""
        return describe_hang(self.clock() - self._asked_at, self._limit_s)


@dataclass(frozen=True, slots=True, kw_only=True)
class Baseline:
    """The run's counts at the start of the term, subtracted so that counters start at 0.

    The last record lags slightly behind the last scrape. A counter that resumed from it would drop
    at every failover, and Prometheus would take its whole value for an increase after a reset.

    Attributes:
        reported: tokens that each learner had reported.
        merged: tokens of each learner that were merged.
        data_merged: samples merged into the model.
        data_returned: samples reclaimed after a death or discarded work.
    """

    reported: Mapping[str, int] = field(default_factory=dict)
    merged: Mapping[str, int] = field(default_factory=dict)
    data_merged: int = 0
    data_returned: int = 0

    @classmethod
    def of(cls, state: CoreState) -> Baseline:
        """Reads the restored counts. Call it before the core handles any event."""
        totals = [] if state.data is None else list(state.data.totals_by_source().values())
        return cls(
            reported={name: x.trained for name, x in state.account.items()},
            merged={name: x.merged for name, x in state.account.items()},
            data_merged=sum(x.merged for x in totals),
            data_returned=sum(x.returned for x in totals),
        )


@dataclass(slots=True)
class Timings:
    """The durations and current failures of one term. `metric_table` defines each duration.

    Attributes:
        before: the counts at the start of the term.
        histograms: the durations, by the name of their metric.
        newest: the newest round that was published.
        published_at: when that was, seconds of the monotonic clock.
        recent_syncs_s: the ``sync`` of the last few rounds, seconds.
        recent_gaps_s: the times between the last rounds' publications, seconds.
        store_failure: why the last write to the store failed; None if it succeeded.
        membership_failure: why the last membership call failed; None if it succeeded.
    """

    before: Baseline = field(default_factory=Baseline)
    histograms: dict[str, Histogram] = field(
        default_factory=lambda: {x.name: x.histogram(_BUCKETS_S) for x in metric_table.DURATIONS}
    )
    newest: RoundSummary | None = None
    published_at: float | None = None
    recent_syncs_s: deque[float] = field(default_factory=lambda: deque(maxlen=_RECENT_ROUNDS))
    recent_gaps_s: deque[float] = field(default_factory=lambda: deque(maxlen=_PACE_ROUNDS))
    store_failure: Reason | None = None
    membership_failure: Reason | None = None

    def record_grace(self, round_: Round | None) -> None:
        """Records the grace time of a round that is about to merge. A rollback has none."""
        if round_ is not None and round_.quorum_at is not None and not round_.rolled_back:
            self.observe(metric_table.GRACE, max(round_.grace_ended_at - round_.quorum_at, 0.0))

    def record_round(self, summary: RoundSummary, sync_s: float, now: float) -> None:
        """Records the durations of a published round."""
        if not summary.rolled_back:
            self.observe(metric_table.QUORUM, summary.quorum_s)
        self.observe(metric_table.SYNC, sync_s)
        self.recent_syncs_s.append(sync_s)
        self.newest = summary
        if self.published_at is not None:
            self.recent_gaps_s.append(now - self.published_at)
        self.published_at = now

    def usual_round_s(self, planned_s: float) -> float:
        """Returns the time per round in seconds, without outages and the rush that follows them."""
        limit_s = _OUTAGE_ROUNDS * max(planned_s, median_low(self.recent_gaps_s or [0.0]))
        return max(planned_s, fmean([x for x in self.recent_gaps_s if x <= limit_s] or [0.0]))

    def observe(self, metric: MetricSpec, seconds: float) -> None:
        """Records one of the durations."""
        self.histograms[metric.name].observe(seconds)
