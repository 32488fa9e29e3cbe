"""The synchronizer's Prometheus metrics, derived from its status and totals at each scrape.

No values are stored here, so metrics, ``diloco status`` and the report always agree. A standby
exports only its own state.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Final

from prometheus_client import ProcessCollector
from prometheus_client.exposition import generate_latest

from decoupled_diloco.errors import Reason
from decoupled_diloco.security.validity import put_validities
from decoupled_diloco.telemetry.metrics import PREFIX, Sheet
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.health.verdict import STORE_HANGS
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.leader.engine import Engine
from synchronizer_server.node.node import Node
from synchronizer_server.rpc.access import RULES
from synchronizer_server.stats.metric_table import FORGOTTEN_S, LOOP_DELAY, MOST_LEARNERS, TABLE
from synchronizer_server.stats.run_warnings import RunWarnings
from synchronizer_server.stats.timings import Baseline

CONTENT_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
STATES: Final = ("starting", "seeding", "running", "draining", "complete", "following")
"""The states of a synchronizer; see ``GetStatusResponse.state``."""

_NEVER_REFUSED: Final = {
    (name.rpartition("/")[2], str(reason)): 0
    for name in RULES
    for reason in (Reason.UNAUTHENTICATED, Reason.PERMISSION_DENIED, Reason.IDENTITY_MISMATCH)
}
"""Series that start at 0, so that Prometheus sees the first refusal as an increase."""

DELAY_INTERVAL_S: Final = 0.25
"""Each sample wakes the process, which costs an idle one as much as a learner's report."""

_DELAY_BUCKETS_S: Final = (
    *(0.001, 0.002, 0.003, 0.005, 0.0075, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075),
    *(0.1, 0.15, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 5.0),
)

_HAS_LEFT: Final = frozenset(str(x) for x in LearnerState if x.has_left)


class Metrics:
    """The metrics of one synchronizer, plus standard process metrics (memory, CPU, files).

    Args:
        node: the process, in any of its roles.

    Attributes:
        loop_delay: the event loop's delays, while `measure_loop_delay` runs.
    """

    def __init__(self, node: Node, run_id: str) -> None:
        self._node = node
        self._run_id = run_id
        self.loop_delay = LOOP_DELAY.histogram(_DELAY_BUCKETS_S)
        self._process = ProcessCollector(registry=None)
        self._shown: frozenset[str] = frozenset()

    async def measure_loop_delay(self) -> None:
        """Samples how late the event loop wakes a sleeping task, until cancelled.

        Every stream suffers that delay when the loop is blocked.
        """
        loop = asyncio.get_running_loop()
        while True:
            due = loop.time() + DELAY_INTERVAL_S
            await asyncio.sleep(DELAY_INTERVAL_S)
            self.loop_delay.observe(max(loop.time() - due, 0.0))

    def collect(self) -> Callable[[], bytes]:
        """Collects the current values. Call it in the synchronizer's event loop.

        Returns:
            A function that renders the response. It may run in a thread, but only one at a time.
        """
        node = self._node
        refusals = node.resources.refusals
        sheet = Sheet(TABLE)
        sheet.build_info("synchronizer")
        sheet.put("diloco_run_info", 1, run_id=self._run_id)
        if node.election is not None:
            sheet.put("diloco_lease_keeper_up", node.election.leadership.lease_store_answers)
        for (method, reason), number in {**_NEVER_REFUSED, **refusals.calls}.items():
            sheet.put("diloco_refused_calls_total", number, method=method, reason=reason)
        sheet.put("diloco_delayed_messages_total", refusals.num_delayed)
        sheet.histogram(LOOP_DELAY.name, self.loop_delay)
        put_validities(sheet, PREFIX, node.resources.security.look())
        status = node.board.status()
        engine = None if node.board.leading is None else node.board.leading.engine
        before = Baseline()
        if engine is not None:
            before = engine.timings.before
            _put_engine(sheet, engine)
            is_down = engine.timings.store_failure or status.health.reason == STORE_HANGS
            sheet.put("diloco_store_up", not is_down)
        sheet.put("diloco_leader", engine is not None and not engine.closed)

        def finish() -> bytes:
            _put_process(sheet, status)
            _put_shards(sheet, status.shards)
            if status.role == "leading":
                _put_rounds(sheet, status, before)
                _put_learners(sheet, status, before)
                for learner in self._choose_shown(status.learners):
                    _put_learner(sheet, learner, before)
                _put_replication(sheet, status)
                _put_sites(sheet, status.sites)
                _put_data(sheet, status.data, before)
            collected = SimpleNamespace(collect=sheet.families)
            return generate_latest(collected) + generate_latest(self._process)

        return finish

    def _choose_shown(self, learners: Iterable[pb.LearnerStatus]) -> list[pb.LearnerStatus]:
        """Returns the learners that have their own series.

        Above `MOST_LEARNERS`, learners that already have series keep them. Choosing by the latest
        heartbeat alone would select different learners at every scrape.
        """
        known = [
            x for x in learners if x.state not in _HAS_LEFT and x.heard_seconds_ago <= FORGOTTEN_S
        ]
        if len(known) > MOST_LEARNERS:
            known.sort(key=lambda x: (x.learner_id not in self._shown, x.heard_seconds_ago))
            known = known[:MOST_LEARNERS]
        self._shown = frozenset(x.learner_id for x in known)
        return known


def _put_process(sheet: Sheet, status: pb.GetStatusResponse) -> None:
    sheet.put("diloco_term", status.claim.term)
    state = status.state or STATES[0]
    for name in STATES:
        sheet.put("diloco_run_state", name == state, state=name)
    if status.HasField("health"):
        sheet.put("diloco_health", 1, state=status.health.state, reason=status.health.reason)
    if status.role == "leading" or status.record_term:
        sheet.put("diloco_global_step", status.global_step)
        sheet.put("diloco_global_step_target", status.total_global_steps)
    for version in status.versions:
        step = version.version.global_step
        sheet.put("diloco_fragment_version", step, fragment=str(version.fragment))
    waits_s = defaultdict(list)
    for wait in status.waits:
        waits_s[wait.subject.partition(" ")[0], wait.reason].append(wait.seconds)
    for (subject, reason), times_s in waits_s.items():
        sheet.put("diloco_waits", len(times_s), subject=subject, reason=reason)
        sheet.put("diloco_wait_seconds", max(0.0, *times_s), subject=subject, reason=reason)


def _put_shards(sheet: Sheet, shards: Sequence[pb.ShardStatus]) -> None:
    sheet.put("diloco_shards", len(shards))
    for number, shard in enumerate(shards):
        put = partial(sheet.put, shard=str(number))
        info = shard.info
        put("diloco_shard_up", shard.connected and not shard.reason, address=shard.address)
        put("diloco_shard_slowdown", shard.slowdown, address=shard.address)
        put("diloco_shard_stalled_seconds", shard.stalled_seconds, address=shard.address)
        put("diloco_shard_parameters", shard.num_parameters)
        put("diloco_shard_rounds_total", shard.num_rounds)
        put("diloco_shard_relayed_total", shard.num_relayed)
        if not shard.connected:
            continue  # its last report is out of date
        put("diloco_shard_cpu_seconds_total", info.cpu_seconds)
        if info.memory_bytes:
            put("diloco_shard_memory_bytes", info.memory_bytes)
        if info.memory_limit_bytes:
            put("diloco_shard_memory_limit_bytes", info.memory_limit_bytes)
        if info.HasField("disk_free_bytes"):
            put("diloco_shard_disk_free_bytes", info.disk_free_bytes)
        put("diloco_shard_transfer_bytes_total", info.bytes_up, leg="push")
        put("diloco_shard_transfer_bytes_total", info.bytes_down, leg="update")
        put("diloco_shard_transfer_bytes_total", info.bytes_copied, leg="copy")


def _put_rounds(sheet: Sheet, status: pb.GetStatusResponse, before: Baseline) -> None:
    totals = status.totals
    pace = status.pace
    sheet.put("diloco_rounds_total", totals.rounds)
    sheet.put("diloco_rounds_in_flight", len(status.rounds))
    sheet.put("diloco_round_contributions_total", totals.contributions)
    sheet.put("diloco_round_live_total", totals.live)
    sheet.put("diloco_participation_ratio", totals.participation)
    sheet.put("diloco_measured_sync_interval", totals.measured_h)
    merged = max(totals.tokens_merged - sum(before.merged.values()), 0)
    sheet.put("diloco_merged_tokens_total", merged)
    sheet.put("diloco_quorum", status.quorum)
    sheet.put("diloco_run_tokens", status.num_tokens)
    sheet.put("diloco_run_tokens_target", status.total_tokens)
    sheet.put("diloco_pace_seconds", pace.step_seconds, part="step")
    sheet.put("diloco_pace_seconds", pace.quorum_seconds, part="quorum")
    sheet.put("diloco_pace_seconds", pace.sync_seconds, part="sync")
    sheet.put("diloco_pace_seconds", pace.grace_seconds, part="grace")
    for curve in status.curves.evaluations:
        newest = curve.points[-1]
        sheet.put("diloco_evaluation", newest.value, figure=curve.name)
        sheet.put("diloco_evaluation_global_step", newest.global_step, figure=curve.name)


def _put_learners(sheet: Sheet, status: pb.GetStatusResponse, before: Baseline) -> None:
    learners = status.learners
    by_state = Counter(x.state for x in learners)
    for state in LearnerState:
        sheet.put("diloco_learners", by_state[state], state=str(state))
    sheet.put("diloco_quarantined_learners", sum(bool(x.quarantine) for x in learners))
    reported = sum(x.tokens_processed for x in learners) - sum(before.reported.values())
    sheet.put("diloco_tokens_total", reported)


def _put_learner(sheet: Sheet, learner: pb.LearnerStatus, before: Baseline) -> None:
    name = learner.learner_id
    put = partial(sheet.put, learner=name)
    put("diloco_heartbeat_age_seconds", learner.heard_seconds_ago)
    put("diloco_versions_behind", learner.versions_behind)
    put("diloco_reported_step", learner.local_step)
    put("diloco_reported_tokens_per_second", learner.tokens_per_second)
    put("diloco_reported_tokens_total", learner.tokens_processed - before.reported.get(name, 0))
    put("diloco_contributed_tokens_total", learner.tokens_merged - before.merged.get(name, 0))
    put("diloco_quarantined", bool(learner.quarantine))
    put("diloco_stalled", learner.stalled_seconds > 0)
    share = learner.merged_share if learner.HasField("merged_share") else math.nan
    put("diloco_merged_ratio", share)
    put("diloco_work_tokens", learner.tokens_merged, fate="merged")
    put("diloco_work_tokens", learner.tokens_overwritten, fate="overwritten")
    put("diloco_work_tokens", learner.tokens_discarded, fate="discarded")
    if learner.HasField("loss"):
        put("diloco_reported_loss", learner.loss)
    put("diloco_answered_pushes_total", learner.accepted, outcome="accepted")
    put("diloco_answered_pushes_total", learner.dropped, outcome="dropped")
    put("diloco_answered_pushes_total", learner.refused, outcome="refused")
    put("diloco_exchanged_bytes_total", learner.bytes_up, leg="push")
    put("diloco_exchanged_bytes_total", learner.bytes_down, leg="update")


def _put_sites(sheet: Sheet, sites: Sequence[pb.SiteStatus]) -> None:
    for site in sites[:MOST_LEARNERS]:
        sheet.put("diloco_site_learners", len(site.learners), site=site.name)
        sheet.put("diloco_site_relayed", site.relayed, site=site.name)
        sheet.put("diloco_site_sums_total", site.num_sums, site=site.name)
        for leg, num_bytes in (("push", site.bytes_up), ("update", site.bytes_down)):
            sheet.put("diloco_site_transfer_bytes_total", num_bytes, site=site.name, leg=leg)


def _put_replication(sheet: Sheet, status: pb.GetStatusResponse) -> None:
    if not status.HasField("replication"):
        return
    replication = status.replication
    sheet.put("diloco_lease_held", replication.lease_held)
    sheet.put("diloco_lease_seconds", replication.lease_seconds)
    sheet.put("diloco_leads_by_word", replication.by_word)
    sheet.put("diloco_unsafe_rounds", replication.unsafe_rounds)
    sheet.put("diloco_standbys", len(replication.replicas))
    sheet.put("diloco_standbys_in_sync", sum(x.in_sync for x in replication.replicas))
    for replica in replication.replicas:
        name = replica.standby_id
        lag = max(status.global_step - replica.acked_global_step, 0)
        sheet.put("diloco_standby_connected", replica.connected, standby=name)
        sheet.put("diloco_standby_in_sync", replica.in_sync, standby=name)
        sheet.put("diloco_standby_lag_rounds", lag, standby=name)
        sheet.put("diloco_standby_slowdown", replica.slowdown, standby=name)
        sheet.put("diloco_standby_dropped", replica.dropped, standby=name)


def _put_data(sheet: Sheet, data: pb.DataStatus, before: Baseline) -> None:
    if data.mode != "leases":
        return
    sheet.put("diloco_data_epoch", data.epoch)
    sheet.put("diloco_data_samples", data.num_free, state="free")
    sheet.put("diloco_data_samples", data.num_leased, state="leased")
    sheet.put("diloco_data_merged_total", data.num_merged - before.data_merged)
    sheet.put("diloco_data_returned_total", data.num_returned - before.data_returned)


def _put_engine(sheet: Sheet, engine: Engine) -> None:
    """Adds the counters, histograms and health values that the status message lacks."""
    if losses := engine.curves.current.training:
        sheet.put("diloco_training_loss", losses[-1].value)
    totals = engine.totals
    timings = engine.timings
    state = engine.core.state
    now = engine.clock()
    for (outcome, reason), number in totals.answers.items():
        sheet.put("diloco_pushes_total", number, outcome=str(outcome), reason=reason)
    for (leg, codec), num_bytes in totals.bytes_by_codec.items():
        sheet.put("diloco_transfer_bytes_total", num_bytes, leg=leg, codec=codec)
    sheet.summary(
        "diloco_inner_steps_per_merge", count=totals.measured_h_rounds, total=totals.measured_h_sum
    )
    sheet.put("diloco_sync_interval", engine.settings.sync_interval)
    sheet.put("diloco_sums_lost_total", engine.fragments.num_sums_lost)
    sheet.put("diloco_inflight_bytes", engine.pending_pushes.staged_bytes)
    sheet.put("diloco_inflight_limit_bytes", engine.max_staged_bytes)
    sheet.put("diloco_membership_up", timings.membership_failure is None)
    if state.num_fragments:
        sheet.put("diloco_pace_seconds", state.pace.opening_interval_s(), part="opening")
    last = engine.started_at if timings.published_at is None else timings.published_at
    sheet.put("diloco_round_age_seconds", now - last)
    if timings.newest is not None:
        contributions = timings.newest.contributions
        sheet.put("diloco_round_contributors", len(contributions))
        sheet.put("diloco_round_live_learners", max(len(timings.newest.live), len(contributions)))
        sheet.put("diloco_round_tokens", sum(x.num_tokens for x in contributions))
    for name, histogram in timings.histograms.items():
        sheet.histogram(name, histogram)
    _put_snapshots(sheet, engine, now)
    _put_warnings(sheet, engine.warnings)


def _put_warnings(sheet: Sheet, warnings: RunWarnings) -> None:
    for reason, number in warnings.counts.items():
        sheet.put("diloco_warnings_total", number, reason=str(reason))
    for newest in {x.reason: x for x in warnings.to_messages()}.values():
        sheet.put("diloco_warning_age_seconds", newest.seconds_ago, reason=newest.reason)
        if newest.reason == Reason.LOSS_SPIKE and newest.seconds_ago <= FORGOTTEN_S:
            sheet.put("diloco_loss_spike_info", 1, message=newest.message)


def _put_snapshots(sheet: Sheet, engine: Engine, now: float) -> None:
    snapshots = engine.snapshots
    sheet.put("diloco_snapshots_total", snapshots.num_complete, result="complete")
    sheet.put("diloco_snapshots_total", snapshots.num_failed, result="failed")
    sheet.put("diloco_snapshot_pending", engine.core.snapshots.pending is not None)
    if snapshots.complete is not None:
        rounds = max(engine.core.state.committed - snapshots.complete.global_step, 0)
        sheet.put("diloco_snapshot_age_seconds", now - snapshots.complete_since)
        sheet.put("diloco_snapshot_age_rounds", rounds)
