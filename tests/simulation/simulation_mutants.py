"""Re-introduces known faults into the shipped code; a simulated fleet must notice each of them.

Run as a script: ``python tests/simulation/simulation_mutants.py [name ...]``. One process imports
what is heavy and forks once per mutant; the child imports the mutated source and simulates until an
invariant breaks. A mutant that only breaks the code is an error; see `stale_mutants`.
"""

import gc
import importlib.abc
import importlib.machinery
import importlib.util
import os
import signal
import sys
import tempfile
import traceback
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[2]
PACKAGES = ("synchronizer_server", "learner_client", "diloco_fleet", "tests.simulation.harness")
MOST_SEEDS = 600
MOST_CPU_S = 60.0
"""Per simulation. Virtual time cannot end a mutant that loops without awaiting."""


@dataclass(frozen=True, slots=True)
class Mutant:
    """A fault: in ``module``, ``before`` becomes ``after``; ``also`` where two layers guard."""

    name: str
    module: str
    before: str
    after: str
    also: tuple[tuple[str, str, str], ...] = ()

    @property
    def edits(self) -> tuple[tuple[str, str, str], ...]:
        return ((self.module, self.before, self.after), *self.also)


CAUGHT_BY = {
    "a_relay_ignores_the_weights": "a_relay_freezes_with_the_pushes",
    "a_relay_averages_under_rda": "a_relay_freezes_with_the_pushes",
    "a_sum_weighs_like_one_push": "a_relay_freezes_with_the_pushes",
    "a_sum_hides_pushes_from_the_optimizer": "an_optimizer_needs_each_push",
    "a_sum_outlives_one_of_its_pushes": "a_learner_is_replaced_while_its_push_is_in_a_sum",
    "a_released_push_is_not_sent_again": "a_relay_dies_in_the_middle_of_a_sum",
    "a_released_push_stays_held": "a_released_push_never_comes",
    "a_released_push_shows_no_progress": "a_released_push_takes_long",
    "a_heartbeat_counts_as_progress": "an_upload_to_a_relay_stalls",
    "a_push_pays_for_its_neighbour": "a_neighbour_is_slow",
    "a_hung_relay_gets_every_push": "the_worker_of_a_relay_hangs",
    "an_update_waits_for_the_copy": "the_worker_of_a_relay_hangs",
    "a_silent_relay_is_doubted_for_ever": "a_relay_freezes_with_the_pushes",
    "a_relay_keeps_its_pushes": "a_relay_freezes_with_the_pushes",
    "a_report_is_consumed_twice": 0,
    "rda_points_backwards": 0,
    "rda_ignores_the_weights_of_directions": 0,
    "watch_by_number": "a_forced_promotion_fails_on_a_full_disk_and_is_repeated",
    "lineage_by_number": "a_learner_pushes_against_a_lost_version",
    "publish_before_acknowledged": 0,
    "a_stale_standby_takes_over": "a_standby_that_missed_rounds_restarts_while_the_leader_is_dead",
    "a_seeded_run_is_seeded_again": "an_empty_store_wins_on_an_erased_lease_store",
    "an_empty_synchronizer_seeds": "an_empty_store_wins_on_an_erased_lease_store",
    "an_empty_leader_keeps_the_lease": "an_empty_store_wins_on_an_erased_lease_store",
    "the_term_comes_from_an_erased_lease_store":
        "all_synchronizers_restart_on_an_erased_lease_store",
    "the_residual_is_forgotten_at_a_restart": "all_synchronizers_restart_on_an_erased_lease_store",
    "the_momentum_of_a_standby_is_forgotten": "a_standby_with_a_new_disk_takes_over",
    "the_base_is_corrected_twice": "a_learner_pushes_against_a_base_that_is_several_versions_old",
    "the_base_is_not_corrected": "a_learner_pushes_against_a_base_that_is_several_versions_old",
    "an_old_base_is_corrected_by_one_update":
        "a_learner_pushes_against_a_base_that_is_several_versions_old",
    "the_step_is_taken_from_the_unrounded_gradient": 0,
    "a_checkpoint_drops_one_entry_too_many": "a_learner_pushes_against_a_lost_version",
    "a_checkpoint_drops_one_entry_too_few":
        "retained_versions_outlive_the_checkpoints_that_replace_them",
    "a_failed_checkpoint_blocks_all_later_ones": "a_checkpoint_fails_on_a_full_disk",
    "pruning_ignores_a_cut_in_use": "a_cut_stays_in_use_for_many_rounds",
    "pruning_takes_a_new_checkpoint":
        "retained_versions_outlive_the_checkpoints_that_replace_them",
    "pruning_ignores_retained_versions":
        "retained_versions_outlive_the_checkpoints_that_replace_them",
    "the_name_of_a_record_is_not_synced": 0,
    "a_log_entry_is_not_synced": 0,
    "a_restart_trusts_an_unsynced_record":
        "a_standby_dies_before_it_syncs_a_record_and_then_loses_power",
    "a_torn_round_makes_a_store_unusable":
        "the_leader_loses_unsynced_rounds_and_returns_before_its_standby",
    "a_store_ignores_its_power_cut":
        "the_leader_loses_unsynced_rounds_and_returns_before_its_standby",
    "a_shard_does_not_sync_its_files": "a_shard_dies_before_it_logs_a_round",
    "entries_are_sent_whatever_the_standby_holds":
        "a_restarted_standby_brings_a_forced_term_to_the_hub",
    "warm_states_are_not_checked_against_the_record":
        "a_standby_takes_over_after_it_failed_to_write_a_round",
    "acceptance_is_undone_by_fencing": "a_learner_is_replaced_after_its_push_was_accepted",
    "acknowledged_before_persisted": "a_promoted_redis_replica_has_an_old_in_sync_set",
    "a_delayed_write_undoes_a_later_one": "a_delayed_write_names_a_standby_that_has_died_since",
    "serves_before_in_sync_is_written": "the_winner_loses_the_lease_store_before_it_writes_in_sync",
    "a_lower_term_leads_on": "a_restarted_standby_brings_a_forced_term_to_the_hub",
    "a_fenced_incarnation_contributes": "a_learner_is_replaced_during_its_push",
    "counters_run_on_after_acceptance": "a_learner_pushes_twice_from_one_base",
    "an_update_overwrites_unpushed_work": 0,
    "an_update_does_not_wait_for_a_push": 6,
    "a_push_to_a_lost_round_counts_as_merged": 6,
    "merged_work_is_merged_again": "a_learner_pushes_twice_from_one_base",
    "rounds_commit_out_of_order": "a_promoted_redis_replica_has_an_old_in_sync_set",
    "an_incarnation_is_granted_twice": 1,
    "a_late_grant_creates_an_unused_incarnation":
        "a_grant_reaches_the_lease_store_after_its_learner_has_joined",
    "a_silent_peer_is_not_awaited": "a_stale_standby_starts_first_on_an_empty_redis",
    "a_peer_with_more_rounds_is_ignored": "a_stale_standby_starts_first_on_an_old_redis",
    "a_loading_peer_counts_as_empty": "the_fuller_store_is_still_loading_when_the_stale_one_asks",
    "a_new_process_trusts_redis": "a_stale_standby_starts_first_on_an_old_redis",
    "a_restart_of_redis_goes_unnoticed":
        "redis_restarts_with_old_data_beside_a_stale_standby_that_kept_running",
    "a_renewal_leaves_an_old_in_sync_set":
        "redis_restarts_with_old_data_and_the_leader_dies_after_one_renewal",
    "a_follower_drops_published_rounds":
        "the_former_leader_returns_after_a_stale_standby_was_promoted",
    "every_failover_leaves_a_snapshot": "a_former_leader_returns_long_after_an_ordinary_failover",
    "a_takeover_notes_no_fork": "a_former_leader_returns_long_after_an_ordinary_failover",
    "a_standby_claims_the_term_that_it_only_followed":
        "a_restarted_standby_brings_a_forced_term_to_the_hub",
    "an_unreplicated_in_sync_set_counts_as_written":
        "a_promoted_redis_replica_has_an_old_in_sync_set",
    "a_read_shows_an_unreplicated_grant": "a_promoted_redis_replica_has_an_old_lease",
    "no_call_waits_for_a_redis_replica":
        "the_leader_is_partitioned_together_with_the_redis_primary",
    "a_restarted_standby_asks_no_peer": "a_standby_restarts_while_the_lease_store_is_down",
    "a_shard_answers_before_it_has_logged": "a_shard_dies_before_it_logs_a_round",
    "a_failed_log_entry_counts_as_logged": "a_round_that_one_shard_has_logged_becomes_a_rollback",
    "publish_before_the_shards_commit": "a_shard_dies_before_it_logs_a_round",
    "publish_although_a_shard_failed_to_commit": "a_shard_dies_in_the_second_phase",
    "a_push_is_answered_before_it_is_logged": "a_shard_dies_before_it_logs_a_round",
    "a_lost_sum_counts_as_logged": "a_shard_dies_before_it_logs_a_round",
    "a_lost_sum_is_not_collected_again": "a_shard_dies_before_it_logs_a_round",
    "a_lost_sum_keeps_its_contributors": "a_shard_dies_before_it_logs_a_round",
    "a_push_is_accepted_after_its_first_range": "a_shard_dies_before_it_logs_a_round",
    "squares_are_joined_in_order_of_arrival": "a_restarted_shard_rebases_a_push",
    "a_step_is_skipped_on_one_shard_only": "an_outer_step_overflows_on_one_shard",
    "a_shard_does_not_rebase": "a_restarted_shard_rebases_a_push",
    "a_shard_prunes_retained_versions": "a_restarted_shard_rebases_a_push",
    "a_shard_prunes_a_log_without_a_checkpoint": "a_shard_dies_in_the_second_phase",
    "a_shard_prunes_a_logged_round": "a_shard_dies_while_the_leader_cannot_write_a_record",
    "a_standby_stores_a_record_before_its_shards": "each_replica_loses_a_volume_in_turn",
    "a_standby_shard_keeps_a_copy_only_in_memory": "each_replica_loses_a_volume_in_turn",
    "elected_with_a_lacking_shard": "the_standby_loses_a_volume_and_the_leader_dies",
    "the_leader_stays_without_its_shard": "a_shard_freezes_for_good",
    "the_leader_steps_down_while_redis_is_down": "a_shard_restarts_while_the_lease_store_is_down",
    "a_standby_is_blamed_for_a_lost_shard":
        "a_shard_is_lost_for_good_while_the_lease_store_is_down",
    "an_unpublished_round_blocks_the_election":
        "a_leader_without_its_shard_restarts_together_with_the_lease_store",
    "a_former_leader_hides_a_published_round":
        "the_leader_loses_a_volume_one_published_round_ahead_of_its_standby",
    "a_silent_shard_is_waited_for": "a_shard_freezes_for_good",
    "a_lost_volume_is_waited_for": "the_only_replica_loses_a_volume",
    "a_run_is_seeded_over_the_rounds_of_its_shards": "the_only_synchronizer_loses_its_store",
    "a_partial_seed_outlives_its_shard": "a_volume_is_lost_while_the_run_is_seeded",
    "the_digests_of_ranges_are_not_verified": "a_shard_returns_with_the_volume_of_another_run",
    "a_standby_shard_trusts_an_old_seed": "the_volumes_hold_the_seed_of_an_abandoned_run",
    "a_damaged_log_entry_is_copied_for_ever": "a_log_entry_is_damaged_before_the_standby_copies_it",
    "a_rollback_leaves_the_log_entry_of_its_round":
        "a_round_that_one_shard_has_logged_becomes_a_rollback",
    "a_replaced_control_stream_goes_on": "a_late_command_arrives_between_the_two_phases",
    "a_learner_applies_ranges_of_two_versions":
        "a_learner_fetches_a_version_that_one_shard_has_left",
    "flattening_never_resumes": "the_shards_lose_each_other_for_a_while",
    "flattening_is_skipped_silently": "the_shards_lose_each_other_for_a_while",
    "a_range_never_goes_through_the_leader": "no_learner_reaches_a_shard",
}  # fmt: skip
"""The seed or the directed scenario that catches each mutant.

A change to the code may shift the timing of every seed. All scenarios are then tried, and after
them the first `MOST_SEEDS` seeds; this script prints what to enter here.
"""

SERVER = "synchronizer_server"
CORE = f"{SERVER}.core"
MEMBERSHIP = "tests.simulation.harness.memory_membership"
LOGS, MERGER = f"{SERVER}.store.range_log", f"{SERVER}.fragments.merger"
DISK = f"{SERVER}.store.disk"
ELECTION, MEMORY_LEASE = f"{CORE}.election", "tests.simulation.harness.memory_lease"
UNSHARDED_MUTANTS = (
    Mutant("a_report_is_consumed_twice", f"{CORE}.scheduler",
           "learner.asked_step = learner.local_step\n            if learner.rest",
           "if learner.rest"),
    Mutant("rda_points_backwards", f"{SERVER}.merge.accumulate",
           "ratio(factor * self._norms", "ratio(-factor * self._norms"),
    Mutant("rda_ignores_the_weights_of_directions", f"{SERVER}.merge.accumulate",
           "ratio(relative, norms,", "ratio(1.0, norms,"),
    Mutant("watch_by_number", "synchronizer_server.fragments.updates",
           "        if held == history.version:\n",
           "        if held is not None and held.global_step >= history.version.global_step:\n",
           also=((f"{SERVER}.leader.watching",
                  "version is not (held := self._held.get(fragment)) and version != held",
                  "fragment not in self._held "
                  "or version.global_step > self._held[fragment].global_step"),)),
    Mutant("lineage_by_number", f"{CORE}.lineage",
           "        if version.digest == chain[-1].digest:\n",
           "        if version.global_step >= chain[-1].global_step:\n"),
    Mutant("publish_before_acknowledged", f"{CORE}.replication",
           "        if missing:\n", "        if False:\n"),
    Mutant("a_stale_standby_takes_over", MEMORY_LEASE,
           "    return standby_id in (server.in_sync or ())", "    return True",
           also=((ELECTION, "self.store_id in (reading.in_sync or ()) and self.trusts(reading)",
                  "True"),)),
    Mutant("a_seeded_run_is_seeded_again", f"{CORE}.seeding",
           "        if state.seeded or state.seed_persisting or state.seed_forbidden:\n",
           "        if state.seed_persisting:\n",
           also=((f"{CORE}.seeding",
                  "        if state.seeded or state.seed_persisting:\n"
                  "            return Reason.ALREADY_MERGED\n", ""),)),
    Mutant("an_empty_synchronizer_seeds", f"{SERVER}.leader.joining",
           "        if merged and request.run_id and not state.seed_forbidden:\n",
           "        if False:\n",
           also=((f"{SERVER}.node.assembly",
                  "        await _check_not_lost(resources.membership, run_id)\n",
                  "        pass\n"),)),
    Mutant("an_empty_leader_keeps_the_lease", f"{SERVER}.leader.joining",
           "            self._engine.store_lost.set()\n", ""),
    Mutant("the_term_comes_from_an_erased_lease_store", f"{CORE}.election",
           "return max(stored, self.highest.term, self._led_term)", "return 0 * stored"),
    Mutant("the_residual_is_forgotten_at_a_restart", f"{SERVER}.replication.follower",
           "states.put(fragment, version, loaded[fragment])",
           "states.put(fragment, version, FragmentState(**{**loaded[fragment].named(), "
           "'residual': 0 * loaded[fragment].residual}))"),
    Mutant("the_momentum_of_a_standby_is_forgotten", f"{SERVER}.replication.staging",
           "from_named(self._vectors)", "from_named(self._vectors | {'momentum': 0 * vector})"),
    Mutant("the_base_is_corrected_twice", MERGER,
           "Sum(staged.vector, shift)", "Sum(staged.vector, shift, shift)"),
    Mutant("the_base_is_not_corrected", MERGER, "Sum(staged.vector, shift)", "Sum(staged.vector)"),
    Mutant("an_old_base_is_corrected_by_one_update", f"{SERVER}.fragments.updates",
           "newest.base and newest.base.digest == base.digest", "True"),
    Mutant("the_step_is_taken_from_the_unrounded_gradient", MERGER,
           "logged.encode(gradient)", "logged.encode(total := gradient)",
           also=((MERGER, "step.apply(state)",
                  "OuterStep(gradient=get_codec('fp32').encode(total), "
                  "gradient_codec=get_codec('fp32'), optimizer=self._outer, "
                  "update_codec=down).apply(state)"),)),
    Mutant("a_checkpoint_drops_one_entry_too_many", LOGS,
           "newest.checkpoint_at(newest.position)",
           "newest.checkpoint_at(log.files[-2].position)"),
    Mutant("a_checkpoint_drops_one_entry_too_few", LOGS,
           "self.leading_to(target, start))",
           "[*(files := self.leading_to(target, start)), *files[1:][-1:]])"),
    Mutant("a_failed_checkpoint_blocks_all_later_ones", LOGS,
           "        finally:\n            self._is_checkpoint_pending = False",
           "        else:\n            self._is_checkpoint_pending = False"),
    Mutant("pruning_ignores_a_cut_in_use", LOGS,
           "            needed |= self._held_beside(committed)\n", ""),
    Mutant("pruning_takes_a_new_checkpoint", LOGS,
           "            yield (checkpoint := target.checkpoint_at(position))\n",
           "            checkpoint = target.checkpoint_at(position)\n"),
    Mutant("pruning_ignores_retained_versions", DISK,
           "self._num_retained, self.log_limit)", "0, self.log_limit)"),
    Mutant("the_name_of_a_record_is_not_synced", DISK,
           "                    sync_path(path.parent)\n", "                    pass\n"),
    Mutant("a_log_entry_is_not_synced", DISK,
           "state, entry, sync=sync)", "state, entry, sync=False)",
           also=((DISK, "                    writer.sync()\n", "                    pass\n"),)),
    Mutant("a_restart_trusts_an_unsynced_record", DISK,
           "sync_path(self._paths.term(newest.record.term))", "pass"),
    Mutant("a_torn_round_makes_a_store_unusable", f"{SERVER}.store.lineage",
           "newest_complete(files, decode, load)", "newest_complete(files[-1:], decode, load)"),
    Mutant("a_store_ignores_its_power_cut", ELECTION,
           "return self.replica.is_intact and ", "return "),
    Mutant("entries_are_sent_whatever_the_standby_holds", LOGS,
           "self.base_of(entries[-1])) == start:", "self.base_of(entries[-1])):",
           also=((f"{SERVER}.replication.staging", "self.unusable.add(fragment)", "pass"),)),
    Mutant("warm_states_are_not_checked_against_the_record", f"{SERVER}.replication.staging",
           "if held is None or version != held[0]:", "if held is None:"),
    Mutant("acceptance_is_undone_by_fencing", f"{CORE}.pushes",
           "        for round_ in self.state.all_rounds:\n"
           "            if learner_id in round_.pending:\n",
           "        for round_ in self.state.all_rounds:\n"
           "            round_.accepted.pop(learner_id, None)\n"
           "            if learner_id in round_.pending:\n"),
    Mutant("acknowledged_before_persisted", f"{SERVER}.replication.follower",
           "        await self.runner.submit(lambda: self._install(transfer))\n", "",
           also=((f"{SERVER}.replication.follower",
                  "        await self._write(call, pb.ReplicateRequest(ack=ack))\n",
                  "        await self._write(call, pb.ReplicateRequest(ack=ack))\n"
                  "        await self.runner.submit(lambda: self._install(transfer))\n"),)),
    Mutant("a_delayed_write_undoes_a_later_one", MEMORY_LEASE,
           "if server.in_sync_revision > revision:", "if False:"),
    Mutant("serves_before_in_sync_is_written", f"{CORE}.replication",
           "        if is_confirmed or self.mode == \"off\":\n",
           "        if True:\n"),
    Mutant("a_lower_term_leads_on", f"{CORE}.election",
           "        if self.role is Role.LEADING and holder.term > self.term:\n",
           "        if False:\n"),
    Mutant("a_fenced_incarnation_contributes", f"{CORE}.synchronizer",
           '            self._pushes.drop_learner(event.learner_id, Reason.FENCED, '
           '"a later incarnation joined")\n', "",
           also=((f"{CORE}.roster", "        if known.incarnation > incarnation:\n",
                  "        if False:\n"),
                 (f"{CORE}.roster", "learner is not None and learner.incarnation == incarnation",
                  "learner is not None"))),
    Mutant("counters_run_on_after_acceptance", "learner_client.core.learner_core",
           "        self.counters.reset(stamp.fragment, stamp.totals)\n", "        pass\n"),
    Mutant("an_update_overwrites_unpushed_work", "learner_client.core.retention",
           "        return self._open.get(fragment) == []\n", "        return False\n"),
    Mutant("an_update_does_not_wait_for_a_push", "learner_client.core.retention",
           "        return ahead.union(self.unanswered)\n", "        return set()\n"),
    Mutant("a_push_to_a_lost_round_counts_as_merged", "learner_client.core.retention",
           "if x.term < term and x.global_step > global_step]", "if False]"),
    Mutant("merged_work_is_merged_again", f"{CORE}.pushes",
           "        if lineage.contributed_since(key.fragment, key.learner_id, event.base):",
           "        if False:"),
    Mutant("rounds_commit_out_of_order", f"{CORE}.scheduler",
           "            and round_ is self.state.rounds[0]\n", ""),
    Mutant("an_incarnation_is_granted_twice", f"{CORE}.roster",
           "return Incarnation(term, 1 + max(number, ", "return Incarnation(term, max(1, number, "),
    Mutant("a_late_grant_creates_an_unused_incarnation", MEMBERSHIP,
           "known.number >= proposed.number and known != proposed:",
           "not (proposed := proposed._replace(number=max(known.number + 1, proposed.number))):",
           also=((f"{SERVER}.leader.joining",
                  "            if known == proposed:\n                return proposed\n",
                  "            return known\n"),)),
    Mutant("a_silent_peer_is_not_awaited", ELECTION, "return silent and ", "return '' and "),
    Mutant("a_peer_with_more_rounds_is_ignored", ELECTION,
           "if peer.position > position or (is_excluded and peer.position[1] > position[1]):",
           "if False:"),
    Mutant("a_loading_peer_counts_as_empty", ELECTION,
           "if peer.standing is Standing.LOADING:", "if False:"),
    Mutant("a_new_process_trusts_redis", ELECTION,
           "self._renewed_at = -math.inf", "self._renewed_at = now + 1"),
    Mutant("a_restart_of_redis_goes_unnoticed", ELECTION,
           "self._up_since = now - reading.uptime_s", "self._up_since = -1e9"),
    Mutant("a_renewal_leaves_an_old_in_sync_set", MEMORY_LEASE,
           " or server.in_sync_revision < revision", ""),
    Mutant("a_follower_drops_published_rounds", f"{SERVER}.replication.follower",
           "                await self._rescue_rounds(item.record)\n", ""),
    Mutant("every_failover_leaves_a_snapshot", f"{CORE}.forks", "num_unpublished = 1 if",
           "num_unpublished = 0 if"),
    Mutant("a_takeover_notes_no_fork", f"{SERVER}.node.standby",
           "with_term_end(loaded[0])", "loaded[0]"),
    Mutant("a_standby_claims_the_term_that_it_only_followed", f"{SERVER}.election.leadership",
           'leader_id="")', "leader_id=self.candidate.leader_id)"),
    Mutant("an_unreplicated_in_sync_set_counts_as_written", f"{SERVER}.replication.replicas",
           "            answer = None\n",
           "            answer = 'required replicas' in error.message or None\n"),
    Mutant("a_read_shows_an_unreplicated_grant", "tests.simulation.harness.lease_store",
           '{"read", "acquire",', '{"acquire",'),
    Mutant("no_call_waits_for_a_redis_replica", "tests.simulation.harness.lease_store",
           "name in REPLICATED and", "False and"),
    Mutant("a_restarted_standby_asks_no_peer", f"{CORE}.election",
           "if self.replica.leader_seen_at is None else []", "if self.highest.term else []"),
)  # fmt: skip

SHARDS, COORDINATOR = f"{SERVER}.shards", f"{SERVER}.leader.sharded_fragments"
GROUP, RANGES, SESSION = f"{SHARDS}.group", f"{SHARDS}.ranges", f"{SHARDS}.session"
SHARD_MUTANTS = (
    Mutant("a_shard_answers_before_it_has_logged", RANGES,
           "        await self.workers.store.submit(write)\n        self.prepared[",
           "        asyncio.get_running_loop().call_later(0.1, self.workers.store.submit, write)\n"
           "        self.prepared[",
           also=((RANGES, "import logging\n", "import asyncio\nimport logging\n"),)),
    Mutant("a_shard_does_not_sync_its_files", f"{SERVER}.store.range_log",
           "        elif sync:\n            write_durably(path, *parts)",
           "        elif sync:\n            write_atomic(path, *parts, sync=True)"),
    Mutant("a_failed_log_entry_counts_as_logged", f"{SHARDS}.store",
           "or self._failed_bytes\n            raise\n", "or self._failed_bytes\n"),
    Mutant("publish_before_the_shards_commit", f"{SERVER}.leader.round_work",
           "await self._term.fragments.commit(persisted.record, lacks_standby=lacks_standby)",
           "__import__('asyncio').ensure_future("
           "self._term.fragments.commit(persisted.record, lacks_standby=lacks_standby))"),
    Mutant("publish_although_a_shard_failed_to_commit", COORDINATOR,
           "                group.fail(error)\n", "                return group.fail(error)\n"),
    Mutant("a_push_is_answered_before_it_is_logged", f"{SERVER}.leader.pushes",
           "if not is_accepted or await shield(is_kept):", "if True:"),
    Mutant("a_lost_sum_counts_as_logged", COORDINATOR,
           "self._settle(round_.global_step, is_logged=False)",
           "self._settle(round_.global_step, is_logged=True)"),
    Mutant("a_lost_sum_is_not_collected_again", COORDINATOR,
           "if is_open and (round_.accepted or round_.pending):", "if False:"),
    Mutant("a_lost_sum_keeps_its_contributors", f"{CORE}.pushes",
           "        round_.accepted.clear()\n", ""),
    Mutant("a_push_is_accepted_after_its_first_range", f"{SHARDS}.links",
           "responses = await self.responses()",
           "responses = [checked(await next(iter(self.results.values())))] * len(self.ranges)",
           also=((f"{SHARDS}.links", "decode_sample(x.sample,", 'decode_sample(b"",'),
                 (MERGER, "[0].norms(squares)", "[0].norms(np.resize(squares, "
                  "len(self._units_and_method(fragment)[0]._unit_of)))"))),
    Mutant("squares_are_joined_in_order_of_arrival", GROUP,
           "parts[x.shard] for x in ranges)", "parts.values())"),
    Mutant("a_step_is_skipped_on_one_shard_only", GROUP,
           "if len({x.is_skipped for x in results.values()}) > 1:", "if False:"),
    Mutant("a_shard_does_not_rebase", f"{SHARDS}.rounds",
           "shift=shift() if shift else None", "shift=0 * momentum if shift else None"),
    Mutant("a_shard_prunes_retained_versions", RANGES,
           "prune(target, self.num_retained,", "prune(target, 0,"),
    Mutant("a_shard_prunes_a_log_without_a_checkpoint", LOGS,
           "num_retained <= 0 and (has_checkpoint or entry not in existing)", "num_retained <= 0"),
    Mutant("a_shard_prunes_a_logged_round", LOGS,
           "unneeded if file.position < committed.position)", "unneeded)"),
    Mutant("a_standby_stores_a_record_before_its_shards",
           f"{SERVER}.replication.fragments",
           "await self._group.load(record.versions, self._sources)",
           "asyncio.ensure_future(self._group.load(record.versions, self._sources))"),
    Mutant("a_standby_shard_keeps_a_copy_only_in_memory", RANGES,
           "rebuilt.base)\n                await self.workers.store.submit(write)\n",
           "rebuilt.base)\n"),
    Mutant("elected_with_a_lacking_shard", f"{SERVER}.node.standby",
           "shards_problem = problem", "shards_problem = ''"),
    Mutant("the_leader_stays_without_its_shard", COORDINATOR,
           "replicas.can_hand_over or error.reason in LOST", "error.reason in LOST"),
    Mutant("the_leader_steps_down_while_redis_is_down", f"{SERVER}.replication.replicas",
           "has_successor and self.leadership.holds()", "has_successor"),
    Mutant("a_standby_is_blamed_for_a_lost_shard", f"{CORE}.replication",
           "(self._impairments or has_all)", "has_all"),
    Mutant("an_unpublished_round_blocks_the_election", ELECTION,
           "if self._is_unpublished(peer):", "if False:"),
    Mutant("a_former_leader_hides_a_published_round", f"{SERVER}.replication.replicas",
           "        while True:\n            try:\n",
           "        return release.acked\n        while True:\n            try:\n"),
    Mutant("a_silent_shard_is_waited_for", f"{SHARDS}.links",
           "limit_s = self._timeout_s\n", "limit_s = 1e9\n"),
    Mutant("a_lost_volume_is_waited_for", COORDINATOR,
           "if error.reason in LOST and self._term.replicas is None:", "if False:"),
    Mutant("a_run_is_seeded_over_the_rounds_of_its_shards", GROUP,
           "        if self.has_rounds:\n", "        if False:\n"),
    Mutant("a_partial_seed_outlives_its_shard", f"{CORE}.seeding",
           "if event.problem and not state.shards_problem and", "if False and"),
    Mutant("the_digests_of_ranges_are_not_verified", GROUP,
           "if digest_of_slabs(slabs) != version.digest:", "if False:"),
    Mutant("a_standby_shard_trusts_an_old_seed", RANGES,
           "if copy is not None and not version.global_step:", "if False:"),
    Mutant("a_damaged_log_entry_is_copied_for_ever", RANGES,
           "if held is None or error.reason is not Reason.STORE_CORRUPT:", "if True:"),
    Mutant("a_rollback_leaves_the_log_entry_of_its_round", LOGS,
           "            self.discard([other])\n", ""),
    Mutant("a_replaced_control_stream_goes_on", SESSION,
           '        self._end(DilocoError(Reason.FENCED, "a later control stream is open"))\n', "",
           also=((f"{SHARDS}.control_stream",
                  "            task.cancel()\n", "            pass\n"),)),
    Mutant("a_learner_applies_ranges_of_two_versions", "synchronizer_server.fragments.fetches",
           "    if result not in results:\n",
           "    if result not in results and history.version(fragment).term:\n"
           "        return plan\n"
           "    if result not in results:\n",
           also=(("learner_client.sync.updates",
                  "    check_digest(fragment, digest, result)\n", ""),)),
    Mutant("flattening_never_resumes", COORDINATOR,
           "reach_peers() and group is self._checked:", "reach_peers() and False:"),
    Mutant("flattening_is_skipped_silently", f"{SERVER}.leader.flattening",
           "if problem != self._problem:", "if False:"),
    Mutant("a_range_never_goes_through_the_leader", "learner_client.sync.routes",
           "calls = direct or self._leader", "calls = direct or self._dial(part.address)"),
)  # fmt: skip
"""The mutants that only a fleet with shards can catch."""

RELAYED = f"{SERVER}.leader.sites.relayed_pushes"
COPIES = "diloco_fleet.relay.relay"

RELAY_MUTANTS = (
    Mutant("a_relay_ignores_the_weights", RELAYED,
           "weight=weight, squares=squares", "weight=1.0, squares=squares"),
    Mutant("a_relay_averages_under_rda", f"{SERVER}.merge.accumulate",
           "if method is not MergeMethod.RDA:", "if True:"),
    Mutant("a_sum_weighs_like_one_push", MERGER,
           "total.add(vector, summands.weight,", "total.add(vector, weights[0],"),
    Mutant("a_sum_hides_pushes_from_the_optimizer", MERGER,
           "return type(self._optimizer(fragment)).push is OuterOptimizer.push", "return True"),
    Mutant("a_sum_outlives_one_of_its_pushes", RELAYED,
           "self._watch(), *ended)", "self._watch())",
           also=((RELAYED, "if any(x.released.done() for x in self._pushes):", "if False:"),
                 (f"{CORE}.pushes", "                return\n            pushes.append(",
                  "                continue\n            pushes.append("))),
    Mutant("a_released_push_is_not_sent_again", RELAYED,
           "    return transfer.answer.done()\n", "    return True\n"),
    Mutant("a_released_push_stays_held", RELAYED, "if transfer.room is None:", "if False:"),
    Mutant("a_released_push_shows_no_progress", RELAYED,
           "num_before + event.staged_bytes", "event.staged_bytes"),
    Mutant("a_heartbeat_counts_as_progress", RELAYED,
           "if num_bytes > num_arrived:", "if True:"),
    Mutant("a_push_pays_for_its_neighbour", RELAYED,
           "    _hold(engine, push, ev.WAIT_FOR_RELAY)\n", '    _hold(engine, push, "")\n'),
    Mutant("a_hung_relay_gets_every_push", RELAYED, "and num_arrived == size:", "and False:"),
    Mutant("an_update_waits_for_the_copy", COPIES, " and result in self._ahead()", ""),
    Mutant("a_silent_relay_is_doubted_for_ever", f"{SERVER}.leader.sites.routing",
           "        self.is_doubted = False\n", ""),
    Mutant("a_relay_keeps_its_pushes", f"{SERVER}.leader.sites.routing",
           "            push.ranges.forget()\n", ""),
)  # fmt: skip
"""The mutants that only a fleet with relays can catch."""

MUTANTS = UNSHARDED_MUTANTS + SHARD_MUTANTS + RELAY_MUTANTS


class _Mutated(importlib.abc.MetaPathFinder, importlib.machinery.SourceFileLoader):
    """Finds one module, and loads its mutated source."""

    def __init__(self, module: str, mutant: Mutant) -> None:
        path = ROOT.joinpath(*module.split(".")).with_suffix(".py")
        super().__init__(module, str(path))
        self._source = path.read_text()
        for where, before, after in mutant.edits:
            if where == module:
                assert self._source.count(before) == 1, f"{mutant.name}: the source has changed"
                self._source = self._source.replace(before, after)

    def find_spec(self, fullname, path, target=None):
        if fullname != self.name:
            return None
        return importlib.util.spec_from_loader(fullname, self, origin=self.path)

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self._source, self.path, "exec"), module.__dict__)


def run(mutant: Mutant) -> str:
    """Simulates in a fork until something fails; returns what did, or "" if the mutant survives."""
    with tempfile.NamedTemporaryFile() as output:
        child = os.fork()
        if child == 0:
            try:
                text, code = _first_failure(mutant), 0
            except BaseException:
                text, code = traceback.format_exc(), 1
            Path(output.name).write_text(text)
            os._exit(code)
        _, status = os.waitpid(child, 0)
        text = Path(output.name).read_text()
        assert status != signal.SIGPROF, f"{mutant.name} makes the code spin; rewrite the mutant"
        assert status == 0, f"{mutant.name}: {text}"
        return text


def _first_failure(mutant: Mutant) -> str:
    assert not any(name.startswith(PACKAGES) for name in sys.modules), "imported before"
    from tests.simulation.stale_mutants import refusing_stale_code

    loaders = [_Mutated(module, mutant) for module in {edit[0] for edit in mutant.edits}]
    sys.meta_path[:0] = loaders
    with refusing_stale_code({loader.path for loader in loaders}):
        return _simulate(mutant)


def _simulate(mutant: Mutant) -> str:
    from tests.simulation.harness.oracle import BeyondGuaranteesError
    from tests.simulation.harness.run import run_seed
    from tests.simulation.relay_scenarios import RELAY_SCENARIOS
    from tests.simulation.shard_scenarios import SHARD_SCENARIOS
    from tests.simulation.simulation_scenarios import SCENARIOS
    from tests.simulation.stale_mutants import STALE

    def seed_with_shards(seed: int) -> None:
        run_seed(seed, has_shards=True)

    def seed_with_relays(seed: int) -> None:
        run_seed(seed, has_relays=True)

    drawn, scenarios = run_seed, SCENARIOS
    if mutant in SHARD_MUTANTS:
        drawn, scenarios = seed_with_shards, SHARD_SCENARIOS
    elif mutant in RELAY_MUTANTS:
        drawn, scenarios = seed_with_relays, RELAY_SCENARIOS
    first, by_name = CAUGHT_BY[mutant.name], {x.__name__: x for x in scenarios}
    attempts = [(drawn, first) if isinstance(first, int) else (by_name[first], 0)]
    attempts += [(scenario, 0) for scenario in scenarios]
    attempts += [(drawn, seed) for seed in range(MOST_SEEDS)]
    for simulate, seed in attempts:
        signal.setitimer(signal.ITIMER_PROF, MOST_CPU_S)  # the signal ends the process
        try:
            simulate(seed)
        except BeyondGuaranteesError:
            continue
        except STALE:
            raise
        except Exception as error:
            what = str(error).partition("\n")[0]
            return f"{simulate.__name__}({seed}): {type(error).__name__}: {what[:120]}"
    return ""


def main(names: list[str]) -> int:
    """Prints one line per mutant; returns 1 where one survives."""
    sys.path.insert(0, str(ROOT))
    import grpc  # noqa: F401  heavy: once for all forks
    import torch  # noqa: F401

    import decoupled_diloco.layout  # noqa: F401

    gc.freeze()  # or every fork searches them, and copies their pages
    survivors = 0
    for mutant in MUTANTS:
        if names and mutant.name not in names:
            continue
        failure = run(mutant)
        survivors += not failure
        sys.stdout.write(f"{'caught  ' if failure else 'SURVIVES'} {mutant.name}: {failure}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{survivors} survive\n")
    return 1 if survivors else 0


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
