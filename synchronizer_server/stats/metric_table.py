"""Every metric that a synchronizer exports. The learner's own are in `learner_client`.

Learner ids may never return, so a series with the label ``learner`` ends when the learner leaves,
or `FORGOTTEN_S` after its last heartbeat. At most `MOST_LEARNERS` learners have series.
"""

from typing import Final

from decoupled_diloco.security.validity import validity_metrics
from decoupled_diloco.telemetry.metrics import BUILD_INFO, PREFIX, Kind, MetricSpec, counter, gauge

FORGOTTEN_S: Final = 900.0
"""Seconds without a heartbeat after which a learner's series are dropped."""

MOST_LEARNERS: Final = 2000
"""Maximum number of learners that have their own series."""


def _histogram(name: str, text: str) -> MetricSpec:
    return MetricSpec(name=name, kind=Kind.HISTOGRAM, text=text)


QUORUM: Final = _histogram(
    "diloco_quorum_duration_seconds", "Time from opening a round to its K-th fresh report."
)
GRACE: Final = _histogram(
    "diloco_grace_duration_seconds",
    "Time from a round's quorum to requesting its pushes; at most the grace window.",
)
MERGE: Final = _histogram("diloco_merge_duration_seconds", "Time of a round's outer step.")
PERSIST: Final = _histogram(
    "diloco_persist_duration_seconds", "Time to write a round's record and fragment to the store."
)
REPLICATE: Final = _histogram(
    "diloco_replicate_duration_seconds",
    "Time from persisting a round locally until it may be published.",
)
SYNC: Final = _histogram(
    "diloco_sync_duration_seconds", "Time from requesting a round's pushes to publishing it."
)
DURATIONS: Final = QUORUM, GRACE, MERGE, PERSIST, REPLICATE, SYNC
LOOP_DELAY: Final = _histogram(
    "diloco_event_loop_delay_seconds",
    "Delay of this process's event loop, which adds to every call that it serves.",
)

TABLE: Final[tuple[MetricSpec, ...]] = (
    # The process
    BUILD_INFO,
    gauge("diloco_run_info", "Always 1; the run is in the label.", "run_id"),
    gauge("diloco_run_state", "1 for the synchronizer's current state, 0 for the others.", "state"),
    gauge("diloco_health", "Always 1; the verdict on the run is in the labels.", "state", "reason"),
    gauge("diloco_leader", "1 while this process leads."),
    gauge("diloco_term", "Highest term that this process knows."),
    gauge("diloco_lease_held", "1 while the leader lease is held; exported only with standbys."),
    gauge("diloco_lease_seconds", "Time until the leader lease expires."),
    gauge(
        "diloco_leads_by_word",
        "1 while this process leads by a forced promotion that Redis has not confirmed.",
    ),
    gauge("diloco_store_up", "0 while writes to the leader's store fail or hang."),
    gauge("diloco_membership_up", "0 while Redis does not answer the leader's membership calls."),
    gauge("diloco_lease_keeper_up", "0 while Redis does not answer calls for the leader lease."),
    LOOP_DELAY,
    *validity_metrics(PREFIX),
    gauge(
        "diloco_waits",
        "Current waits, by subject (round, seed, snapshot, data, recovery, leadership) and reason.",
        "subject",
        "reason",
    ),
    gauge("diloco_wait_seconds", "Duration of the longest current wait.", "subject", "reason"),
    # Rounds
    gauge("diloco_global_step", "Last committed global step; on a standby, the last persisted."),
    gauge("diloco_global_step_target", "Total global steps of the run; 0 if unlimited."),
    gauge("diloco_run_tokens", "Tokens trained in the whole run, including a branch's parent."),
    gauge("diloco_run_tokens_target", "The run's total_tokens; 0 if it has none."),
    gauge("diloco_training_loss", "Newest point of the run's curve of the training loss."),
    gauge("diloco_evaluation", "Newest value that an evaluator has recorded.", "figure"),
    gauge("diloco_evaluation_global_step", "Global step of the copy that gave it.", "figure"),
    gauge("diloco_fragment_version", "Global step of the published version.", "fragment"),
    counter("diloco_rounds_total", "Rounds published."),
    gauge("diloco_rounds_in_flight", "Rounds opened and not published yet."),
    gauge("diloco_round_age_seconds", "Time since the last published round or the term's start."),
    gauge("diloco_round_contributors", "Contributors of the newest round."),
    gauge("diloco_round_live_learners", "Learners live in the newest round."),
    gauge("diloco_round_tokens", "Tokens of the contributions to the newest round."),
    counter("diloco_round_contributions_total", "Contributors, summed over rounds."),
    counter(
        "diloco_round_live_total",
        "Live learners, summed over rounds. Contributions divided by this is participation.",
    ),
    gauge("diloco_participation_ratio", "Contributors divided by live learners in this term."),
    gauge("diloco_quorum", "Learners that a round needs, K."),
    gauge("diloco_sync_interval", "Configured inner steps between two merges, H."),
    gauge(
        "diloco_measured_sync_interval",
        "Measured H: inner steps between two merges of one fragment.",
    ),
    MetricSpec(
        name="diloco_inner_steps_per_merge",
        kind=Kind.SUMMARY,
        text="Measured H as a sum and a count of rounds, for averages over a time window.",
    ),
    gauge(
        "diloco_pace_seconds",
        "Moving averages of an inner step (step), the wait for the quorum (quorum) and the time "
        "from pull to update (sync); the grace window; and the shortest time between two rounds "
        "(opening).",
        "part",
    ),
    *DURATIONS,
    # Traffic
    counter(
        "diloco_pushes_total",
        "Pushes answered: accepted, dropped (late, stale, not ready) or refused (invalid).",
        "outcome",
        "reason",
    ),
    counter(
        "diloco_transfer_bytes_total",
        "Payload bytes of accepted pushes, and of updates to learners and observers.",
        "leg",
        "codec",
    ),
    counter(
        "diloco_sums_lost_total",
        "Rounds that were collected again after losing a synchronizer shard.",
    ),
    gauge("diloco_inflight_bytes", "Memory reserved for pushes in flight."),
    gauge(
        "diloco_inflight_limit_bytes", "Limit on memory for pushes in flight; further pushes wait."
    ),
    counter(
        "diloco_refused_calls_total",
        "Calls and streams refused because of role, identity, a limit or a timeout.",
        "method",
        "reason",
    ),
    counter("diloco_delayed_messages_total", "Messages and calls delayed by the peer rate limit."),
    # Learners
    gauge("diloco_learners", "Learners by state, including dead ones.", "state"),
    gauge("diloco_quarantined_learners", "Learners in quarantine, which rounds leave out."),
    counter("diloco_tokens_total", "Tokens that learners reported."),
    counter("diloco_merged_tokens_total", "Tokens merged; each counts once per fragment."),
    gauge("diloco_heartbeat_age_seconds", "Time since a learner's last heartbeat.", "learner"),
    gauge(
        "diloco_versions_behind",
        "Fragments whose published version a learner has not applied yet.",
        "learner",
    ),
    gauge("diloco_reported_step", "Local step that a learner reported last.", "learner"),
    gauge("diloco_reported_loss", "A learner's latest training loss, nats/token.", "learner"),
    gauge("diloco_reported_tokens_per_second", "A learner's recent throughput.", "learner"),
    counter("diloco_reported_tokens_total", "Tokens that a learner reported.", "learner"),
    counter("diloco_contributed_tokens_total", "A learner's merged tokens.", "learner"),
    gauge("diloco_merged_ratio", "Share of a learner's work that reached the model.", "learner"),
    gauge(
        "diloco_work_tokens",
        "A learner's merged, overwritten and discarded tokens; each counts once per fragment.",
        "learner",
        "fate",
    ),
    counter("diloco_answered_pushes_total", "A learner's answered pushes.", "learner", "outcome"),
    counter(
        "diloco_exchanged_bytes_total", "Payload bytes from and to a learner.", "learner", "leg"
    ),
    gauge("diloco_quarantined", "1 while a learner is in quarantine.", "learner"),
    gauge("diloco_stalled", "1 while a learner sends heartbeats but no steps.", "learner"),
    # Warnings, standbys, snapshots and data
    counter("diloco_warnings_total", "Warnings of the run in this term.", "reason"),
    gauge("diloco_warning_age_seconds", "Time since the newest warning.", "reason"),
    gauge(
        "diloco_loss_spike_info",
        "1 for 15 minutes after a loss spike; the label names the faults before it.",
        "message",
    ),
    gauge("diloco_standbys", "Standbys that are connected or may take over."),
    gauge("diloco_standbys_in_sync", "Standbys that can take over without losing a round."),
    gauge("diloco_standby_connected", "1 while a standby's replication stream is open.", "standby"),
    gauge(
        "diloco_standby_in_sync", "1 while a failover to this standby loses no round.", "standby"
    ),
    gauge(
        "diloco_standby_lag_rounds", "Rounds that a standby has not acknowledged yet.", "standby"
    ),
    gauge(
        "diloco_standby_slowdown",
        "Share of their pace that the rounds lose to a slow standby; 0 unless it is slow.",
        "standby",
    ),
    gauge(
        "diloco_standby_dropped",
        "1 while a standby is kept out of the in-sync set for being slow.",
        "standby",
    ),
    gauge("diloco_unsafe_rounds", "Published rounds that a failover would lose now."),
    gauge(
        "diloco_snapshot_age_seconds",
        "Time since the newest complete snapshot, or since the term began if that is later.",
    ),
    gauge("diloco_snapshot_age_rounds", "Rounds published since the newest complete snapshot."),
    gauge("diloco_snapshot_pending", "1 while a snapshot is being taken."),
    counter("diloco_snapshots_total", "Snapshots that ended: complete or failed.", "result"),
    gauge("diloco_data_epoch", "Current epoch of leased data, from 0."),
    gauge("diloco_data_samples", "Samples of this epoch: free or leased.", "state"),
    counter("diloco_data_merged_total", "Samples that are merged into the model."),
    counter("diloco_data_returned_total", "Samples reclaimed after a death or discarded work."),
    # Shards
    gauge("diloco_shards", "Shards of this synchronizer; 0 if it holds the model itself."),
    gauge(
        "diloco_shard_up",
        "1 while a synchronizer shard answers and has not failed.",
        "shard",
        "address",
    ),
    gauge(
        "diloco_shard_slowdown",
        "Share of their pace that the rounds lose to a slow shard; 0 unless it is slow.",
        "shard",
        "address",
    ),
    gauge(
        "diloco_shard_stalled_seconds",
        "Time for which a shard that answers has not finished its work; 0 unless it is stalled.",
        "shard",
        "address",
    ),
    gauge("diloco_shard_parameters", "Parameters in a shard's ranges.", "shard"),
    counter("diloco_shard_rounds_total", "Rounds that a shard logged for this leader.", "shard"),
    counter(
        "diloco_shard_relayed_total", "Pushes that reached a shard through the leader.", "shard"
    ),
    gauge("diloco_shard_memory_bytes", "Resident memory of a shard.", "shard"),
    gauge("diloco_shard_memory_limit_bytes", "Memory that a shard may use, with swap.", "shard"),
    gauge("diloco_shard_disk_free_bytes", "Free space on a shard's volume.", "shard"),
    counter("diloco_shard_cpu_seconds_total", "CPU time of a shard's process.", "shard"),
    counter(
        "diloco_shard_transfer_bytes_total",
        "Payload bytes of a shard: push, update, and copy from the leader's shard.",
        "shard",
        "leg",
    ),
    # Sites
    gauge("diloco_site_learners", "Learners that name a site.", "site"),
    gauge("diloco_site_relayed", "1 while a site's relays serve.", "site"),
    counter("diloco_site_sums_total", "Sums that a site's relays sent in place of pushes.", "site"),
    counter(
        "diloco_site_transfer_bytes_total",
        "Payload bytes between a site and the hub: push and update.",
        "site",
        "leg",
    ),
)
