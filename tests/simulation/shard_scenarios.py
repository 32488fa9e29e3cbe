"""Directed scenarios for fleets with shards.

Each must hold with the shipped code, and catches a mutant in simulation_mutants.py.
"""

from dataclasses import replace
from unittest import mock

import numpy as np

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout import Share
from decoupled_diloco.outer import FragmentState, OuterSettings
from decoupled_diloco.storage.range_files import Position, RangeFile, encode_checkpoint
from decoupled_diloco.v1.admin_pb2 import RollBackFragmentRequest
from synchronizer_server.core.election import PROMOTE_COMMAND
from synchronizer_server.leader import sharded_fragments
from tests.simulation.harness.convergence import StoreLostError
from tests.simulation.harness.learner import FlatModel
from tests.simulation.harness.shard_faults import Actor, ShardFault, at_point, hit
from tests.simulation.simulation_scenarios import FOREVER_S, directed_fleet
from tests.support.run_settings import paper_settings

FIRST_PHASE_ENDS = (Actor.LEADER_SHARD, "write_entry:after")
PUBLISHED = (Actor.LEADER, "PublishRound")


def sharded_fleet(seed, num_synchronizers=2, **settings):
    """Has three fragments, each with a range on both shards."""
    defaults = {"lease_timeout_s": 1.5, "num_learners": 2, "num_fragments": 3, "sync_interval": 3}
    return directed_fleet(seed, num_synchronizers, 2, **{**defaults, **settings})


def hit_at(fleet, point, fault, seconds):
    """Runs until a point, hits a shard of the replica that passes it, and returns that shard."""
    targets = []

    def inject(owner, shard):
        targets.append(shard or fleet.environment.rng.choice(owner.shards))
        hit(fleet, targets[0], fault, seconds)

    at_point(fleet, point, inject)
    fleet.until(lambda: bool(targets))
    return targets[0]


def check_ends_in_store_lost(fleet):
    try:
        fleet.converge()
    except StoreLostError:
        return
    raise AssertionError("the fleet goes on without the rounds of a volume")


def write_foreign_ranges(fleet, shard, number, positions):
    """Puts checkpoints of another run with the same id and layout on a shard's volume."""
    share = Share(number, 2)
    for fragment, position in enumerate(positions):
        size = share.range_of(fleet.environment.layout, fragment).num_elements
        file = RangeFile(share, fragment, position, is_entry=False)
        state = FragmentState.seeded(np.full(size, 99, np.float32))
        shard.disk.plant(shard.disk.root / file.name, b"".join(encode_checkpoint(file, state)))


def each_replica_loses_a_volume_in_turn(seed):
    """The other replica takes over and refills it, so both shards are copied once."""
    with sharded_fleet(seed) as fleet:
        for point in (FIRST_PHASE_ENDS, PUBLISHED):
            leader, standby = fleet.until_healthy()
            hit_at(fleet, point, ShardFault.EMPTY_VOLUME, 0.2)
            fleet.until(lambda: not leader.is_leader)  # noqa: B023
            assert fleet.until_healthy() == [standby, leader]
        assert not fleet.converge()


def a_shard_dies_before_it_logs_a_round(seed):
    """The round pulls again, in the same term, and merges no inner step twice."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.until_healthy()
        hit_at(fleet, (Actor.LEADER_SHARD, "write_entry:before"), ShardFault.KILL, 0.5)
        fleet.publish_rounds()
        assert fleet.counts["sums_lost"] > 0
        assert leader.num_starts == 1
        assert not fleet.converge()


def a_shard_dies_in_the_second_phase(seed):
    """The round is recorded, so it is published once that shard has rebuilt it from its log."""
    with sharded_fleet(seed, 1, retained_updates=1) as fleet:
        fleet.until_healthy()
        fleet.publish_rounds(2 * fleet.settings.num_fragments)
        hit_at(fleet, (Actor.LEADER_SHARD, "ControlRequest.load:received"), ShardFault.KILL, 0.5)
        assert not fleet.converge()


def a_shard_dies_while_the_leader_cannot_write_a_record(seed):
    """The shards start again from the record before, and must keep the round that they logged."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.until_healthy()
        leader.disk_full_until = FOREVER_S
        hit_at(fleet, (Actor.LEADER, "write_record:before"), ShardFault.KILL, 0.2)
        fleet.wait(2.0)
        assert fleet.is_healthy()
        assert not fleet.converge()


def a_learner_fetches_a_version_that_one_shard_has_left(seed):
    """It has the other range of that version already, and must apply neither."""
    with sharded_fleet(seed, 1, retained_updates=1, heartbeat_timeout_s=60.0) as fleet:
        (leader,) = fleet.until_healthy()
        learner = fleet.learners[1]

        def delay_fetch(name):
            if name == "FetchRangeRequest:before":
                learner.on_point = None
                *_, call = fleet.environment.rpc.calls
                call.delay_requests(4.5)

        learner.on_point = delay_fetch
        fleet.until(lambda: learner.on_point is None)
        held, committed = dict(learner.held), leader.engine.core.state.committed
        fleet.wait(4.0)
        assert leader.engine.core.state.committed > committed + fleet.settings.num_fragments
        assert all(learner.held[p] is x for p, x in held.items())
        assert not fleet.converge()


def a_shard_freezes_for_good(seed):
    """No connection breaks, so only the missing heartbeats hand the run to the standby."""
    with sharded_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        shard = hit_at(fleet, (Actor.LEADER, "write_record:after"), ShardFault.FREEZE, FOREVER_S)
        fleet.until(lambda: not leader.is_leader or leader.engine.core.state.shards_problem)
        fleet.wait(fleet.settings.lease_timeout_s)
        assert not leader.is_leader, "the leader waits until it counts as stalled"
        fleet.until(lambda: standby.engine is not None)
        fleet.publish_rounds()
        assert shard.name in leader.why_not_ready
        shard.kill()
        assert not fleet.converge()


def the_only_replica_loses_a_volume(seed):
    """The synchronizer exits with STORE_LOST whenever it is started, and learners train on."""
    with sharded_fleet(seed, 1) as fleet:
        fleet.until_healthy()
        hit_at(fleet, PUBLISHED, ShardFault.EMPTY_VOLUME, 0.2)
        check_ends_in_store_lost(fleet)
        assert fleet.counts["exit_STORE_LOST"] > 1


def the_leader_loses_a_volume_while_its_standby_is_behind(seed):
    """Neither leads until an operator accepts the loss and promotes the standby."""
    with sharded_fleet(seed) as fleet:
        _, standby = fleet.until_healthy()
        standby.kill()
        fleet.publish_rounds()
        hit_at(fleet, PUBLISHED, ShardFault.EMPTY_VOLUME, 0.2)
        check_ends_in_store_lost(fleet)
        assert fleet.promote(standby) is None
        assert fleet.converge(), "the rounds that the standby missed are lost"


def the_standby_loses_a_volume_and_the_leader_dies(seed):
    """It is still in the in-sync set, but must wait for the leader's return."""
    with sharded_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        leader.kill()
        hit(fleet, standby.shards[1], ShardFault.EMPTY_VOLUME, 0.1)
        fleet.wait(4 * fleet.settings.lease_timeout_s)
        assert fleet.counts["terms"] == 1
        assert not fleet.converge()


def the_only_synchronizer_loses_its_store(seed):
    """Only the shards remember the run, which must not be seeded again over their rounds."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.until_healthy()
        for process in (leader, *fleet.learners):
            process.kill()
        fleet.oracle.on_store_destroyed(leader.identity.store_id)
        leader.replace_disk()
        fleet.lease_store.erase()
        for process in fleet.processes:
            process.start()
        fleet.until(lambda: leader.exit_error is not None)
        assert leader.exit_error.reason is Reason.STORE_LOST


def a_shard_returns_with_the_volume_of_another_run(seed):
    """Its files have the right names, and only the digest of the whole fragment exposes them."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.until_healthy()
        shard = hit_at(fleet, PUBLISHED, ShardFault.EMPTY_VOLUME, 0.5)
        fleet.wait(0.4)
        positions = map(Position.of, leader.store.cut().record.versions)
        write_foreign_ranges(fleet, shard, leader.shards.index(shard), positions)
        fleet.until(lambda: leader.exit_error is not None)
        assert leader.exit_error.reason is Reason.STORE_CORRUPT


def the_volumes_hold_the_seed_of_an_abandoned_run(seed):
    """They have no rounds, so a new run may use them. Its seed has the same term and step."""
    with sharded_fleet(seed) as fleet:
        for synchronizer in fleet.synchronizers:
            write_foreign_ranges(fleet, synchronizer.shards[0], 0, [Position(1, 0)] * 3)
        fleet.environment.is_training = False  # A round would replace the seed.
        fleet.until(lambda: all(fleet.tip_of(x) for x in fleet.synchronizers))
        fleet.environment.is_training = True
        fleet.until(fleet.is_healthy)
        assert fleet.oracle.num_rounds_published <= 3, "the standby did not get the seed"
        assert not fleet.converge()


def a_log_entry_is_damaged_before_the_standby_copies_it(seed):
    """The standby's shard takes the whole range instead, which the leader's holds in memory."""
    with sharded_fleet(seed, retained_updates=4) as fleet:
        leader, standby = fleet.until_healthy()
        fleet.partition([leader], [standby])
        fleet.publish_rounds(4)
        fleet.environment.is_training = False
        fleet.wait(2.0)
        record, shard = leader.store.cut().record, leader.shards[0]
        position = Position.of(record.versions[record.fragment])
        name = RangeFile(Share(0, 2), record.fragment, position, is_entry=True).name
        intact = (path := shard.disk.root / name).read_bytes()
        shard.disk.plant(path, intact[:-8] + bytes(range(8)))
        fleet.network.heal()
        fleet.until(fleet.is_healthy)
        shard.disk.plant(path, intact)
        fleet.environment.is_training = True
        assert not fleet.converge()


def a_volume_is_lost_while_the_run_is_seeded(seed):
    """Nothing was published, so the seed is uploaded again."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.synchronizers
        fleet.until(lambda: leader.engine and leader.engine.core.state.seeded_fragments)
        hit(fleet, leader.shards[0], ShardFault.EMPTY_VOLUME, 0.1)
        fleet.publish_rounds()
        assert not fleet.converge()


def control_streams(fleet, shard):
    return [x for x in fleet.environment.rpc.calls if x.is_to(shard.name, "Control")]


def delay_a_prepare_and_lose_its_sum(fleet, leader, seconds):
    """Delays the command to the first shard, and ends its stream by killing the second."""

    def delay_prepare(*_):
        shard, other = leader.shards
        (call,) = control_streams(fleet, shard)
        call.delay_requests(seconds)
        hit(fleet, other, ShardFault.KILL, 0.05)

    at_point(fleet, (Actor.LEADER, "MergeRound"), delay_prepare)
    fleet.until(lambda: fleet.counts["sums_lost"] > 0)


def a_late_command_arrives_between_the_two_phases(seed):
    """The round is logged again but not yet current, so only the end of its stream stops it."""
    with sharded_fleet(seed, 1, merge="average") as fleet:
        (leader,) = fleet.until_healthy()
        delay_a_prepare_and_lose_its_sum(fleet, leader, 3.0)

        def delay_commit(*_):
            control_streams(fleet, leader.shards[0])[-1].delay_requests(4.0)

        at_point(fleet, (Actor.LEADER, "PersistRound"), delay_commit)
        fleet.publish_rounds(1)
        assert not fleet.converge()


def a_command_of_an_ended_stream_arrives_late(seed):
    """Its round was merged again from other pushes meanwhile, and must not be overwritten."""
    # A checkpoint of that round would hide the damage to its log entry.
    no_checkpoints = mock.patch("tests.simulation.harness.shard.CHECKPOINT_EVERY", (1000,))
    with no_checkpoints, sharded_fleet(seed, 1, merge="average") as fleet:
        (leader,) = fleet.until_healthy()
        delay_a_prepare_and_lose_its_sum(fleet, leader, 3.0)
        fleet.publish_rounds(1)
        fleet.environment.is_training = False  # so that this round remains the newest
        fleet.wait(4.0)
        fleet.environment.is_training = True
        assert not fleet.converge()


def a_round_that_one_shard_has_logged_becomes_a_rollback(seed):
    """A standby must copy the rollback, not the log entry of the same term and global step."""
    with sharded_fleet(seed, overlap=1) as fleet:
        leader, standby = fleet.until_healthy()
        standby.kill()  # so that the leader stays through the loss of its shard
        fleet.until(lambda: fleet.lease_store.data.in_sync == {leader.identity.store_id})

        def roll_back_a_lost_round():
            merging = []
            at_point(fleet, (Actor.LEADER, "MergeRound"), lambda *_: merging.append(True))
            fleet.until(lambda: bool(merging))
            (round_,) = leader.engine.core.state.rounds
            leader.shards[1].disk_full_until = fleet.scheduler.now + 0.3
            request = RollBackFragmentRequest(
                request_id=str(round_.global_step), fragment=round_.fragment, reason="test"
            )
            answers = fleet.call_admin(leader, "RollBackFragment", request)
            fleet.until(lambda: bool(answers))
            return answers[0]

        # The request is refused if the full disk is noticed first.
        assert any(roll_back_a_lost_round() is None for _ in range(10))
        fleet.environment.is_training = False
        standby.start()
        fleet.until(fleet.is_healthy)
        fleet.environment.is_training = True
        assert not fleet.converge()


def a_restarted_shard_rebases_a_push(seed):
    """It has no updates in memory, and rebuilds old bases from the files that pruning has left."""
    patient = {"recipe": "classic", "heartbeat_timeout_s": 60.0, "quarantine_after": 0}
    with sharded_fleet(
        seed, 1, merge="rda", granularity="row", retained_updates=4, **patient
    ) as fleet:
        (leader,) = fleet.until_healthy()
        learner = fleet.learners[0]
        pending = learner.exchange._pending
        pending.take = lambda **_: []  # it applies no updates
        learner.loop.is_paused = True  # frozen for a number of rounds, not of seconds
        fleet.publish_rounds(3 * fleet.settings.num_fragments)
        hit(fleet, leader.shards[0], ShardFault.KILL, 0.1)
        learner.loop.resume()
        fleet.until(lambda: fleet.counts["rebases_from_the_store"] > 0)
        del pending.take
        assert not fleet.converge()


def an_outer_step_overflows_on_one_shard(seed):
    """The other shard must skip that step too, as an unsharded synchronizer would."""
    construct = FlatModel.__init__

    def construct_lopsided(model, *arguments):
        construct(model, *arguments)
        for delta in model._deltas:
            fragment = delta.zero_().split([len(x) for x in model._fragments])[1]
            fragment[0] = 100.0
            fragment[-1] = 0.001

    huge = replace(OuterSettings.of(paper_settings()), learning_rate=1e38)  # beyond any setting
    with (
        mock.patch.object(FlatModel, "__init__", construct_lopsided),
        mock.patch.object(OuterSettings, "of", return_value=huge),
        sharded_fleet(seed, merge="average", codec_up="fp32") as fleet,
    ):
        leader, _ = fleet.until_healthy()
        update = leader.engine.updates.newest_update(1)
        assert update.base.digest == update.result.digest
        assert not fleet.converge()


def a_shard_restarts_while_the_lease_store_is_down(seed):
    """No standby could be elected, so the leader stays and waits for its shard."""
    with sharded_fleet(seed) as fleet:
        leader, _ = fleet.until_healthy()
        fleet.lease_store.kill()
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        hit_at(fleet, PUBLISHED, ShardFault.KILL, 0.3)
        fleet.publish_rounds()
        assert fleet.leader() is leader
        assert not fleet.converge()


def a_shard_is_lost_for_good_while_the_lease_store_is_down(seed):
    """The standby cannot copy the newest round, but stays in sync and takes over later."""
    with sharded_fleet(seed) as fleet:
        _, standby = fleet.until_healthy()
        fleet.lease_store.kill()
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        shard = hit_at(fleet, (Actor.LEADER, "write_record:after"), ShardFault.FREEZE, FOREVER_S)
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        fleet.lease_store.start()
        fleet.until(lambda: standby.engine is not None)
        shard.kill()
        assert not fleet.converge()


def the_lease_store_restarts_as_a_leader_without_its_shard_steps_down(seed):
    """The standby must win a survey, although the former leader has stored one more round."""
    with sharded_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        shard = hit_at(fleet, (Actor.LEADER, "write_record:after"), ShardFault.FREEZE, FOREVER_S)
        fleet.until(lambda: not leader.is_leader)
        fleet.lease_store.kill()
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        assert fleet.tip_of(leader) > fleet.tip_of(standby)
        fleet.lease_store.start()
        fleet.until(lambda: standby.engine is not None)
        fleet.publish_rounds()
        shard.kill()
        assert not fleet.converge()


def a_leader_without_its_shard_restarts_together_with_the_lease_store(seed):
    """It is killed while its last round waits for the standby, so only its disk can tell that."""
    with sharded_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        shard = hit_at(fleet, (Actor.LEADER, "write_record:after"), ShardFault.FREEZE, FOREVER_S)
        fleet.wait(fleet.settings.lease_timeout_s / 4)
        leader.kill()
        fleet.lease_store.kill()
        fleet.wait(2 * fleet.settings.lease_timeout_s)
        assert fleet.tip_of(leader) > fleet.tip_of(standby)
        leader.start()
        fleet.lease_store.start()
        fleet.until(lambda: standby.engine is not None)
        fleet.publish_rounds()
        shard.kill()
        assert not fleet.converge()


def the_leader_loses_a_volume_one_published_round_ahead_of_its_standby(seed):
    """Learners hold that round, so the standby waits for an operator and names the command.

    The round has waited for the standby at first.
    """
    with sharded_fleet(seed, overlap=1) as fleet:
        leader, standby = fleet.until_healthy()
        fleet.publish_rounds(1)
        at_point(fleet, (Actor.LEADER, "write_record:after"), lambda *_: standby.kill())
        fleet.until(lambda: not standby.is_alive)
        hit_at(fleet, PUBLISHED, ShardFault.EMPTY_VOLUME, 0.2)
        standby.start()
        fleet.wait(10 * fleet.settings.lease_timeout_s)
        assert fleet.counts["terms"] == 1
        assert fleet.tip_of(leader)[1] == fleet.tip_of(standby)[1] + 1
        assert PROMOTE_COMMAND in standby.why_not_ready


def no_learner_reaches_a_shard(seed):
    """Their ranges go through the leader."""
    with sharded_fleet(seed, quorum=2) as fleet:
        fleet.learners[0].knows_shards = True
        leader, _ = fleet.until_healthy()
        hit(fleet, leader.shards[0], ShardFault.CUT_FROM_LEARNERS, FOREVER_S)
        fleet.publish_rounds(2 * fleet.settings.num_fragments)
        assert fleet.leader() is leader
        assert not fleet.converge()


@mock.patch.object(sharded_fragments, "PEERS_RETRY_S", 1.0)
def the_shards_lose_each_other_for_a_while(seed):
    """Rounds take the plain step meanwhile, and are flattened again afterwards."""
    with sharded_fleet(seed, 1) as fleet:
        (leader,) = fleet.until_healthy()
        assert not fleet.counts["rounds_not_flattened"]
        hit(fleet, leader.shards[0], ShardFault.CUT_FROM_REPLICA, FOREVER_S)
        fleet.until(lambda: fleet.counts["rounds_not_flattened"] >= fleet.settings.num_fragments)
        num_flattened = fleet.counts["matrices_flattened"]
        fleet.network.heal()
        fleet.until(lambda: fleet.counts["matrices_flattened"] > num_flattened)
        assert not fleet.converge()


SHARD_SCENARIOS = (
    the_shards_lose_each_other_for_a_while,
    each_replica_loses_a_volume_in_turn,
    a_shard_dies_before_it_logs_a_round,
    a_shard_dies_in_the_second_phase,
    a_shard_dies_while_the_leader_cannot_write_a_record,
    a_learner_fetches_a_version_that_one_shard_has_left,
    a_shard_freezes_for_good,
    the_only_replica_loses_a_volume,
    the_leader_loses_a_volume_while_its_standby_is_behind,
    the_standby_loses_a_volume_and_the_leader_dies,
    the_only_synchronizer_loses_its_store,
    a_shard_returns_with_the_volume_of_another_run,
    the_volumes_hold_the_seed_of_an_abandoned_run,
    a_log_entry_is_damaged_before_the_standby_copies_it,
    a_volume_is_lost_while_the_run_is_seeded,
    a_command_of_an_ended_stream_arrives_late,
    a_late_command_arrives_between_the_two_phases,
    a_round_that_one_shard_has_logged_becomes_a_rollback,
    a_restarted_shard_rebases_a_push,
    an_outer_step_overflows_on_one_shard,
    a_shard_restarts_while_the_lease_store_is_down,
    a_shard_is_lost_for_good_while_the_lease_store_is_down,
    the_lease_store_restarts_as_a_leader_without_its_shard_steps_down,
    a_leader_without_its_shard_restarts_together_with_the_lease_store,
    the_leader_loses_a_volume_one_published_round_ahead_of_its_standby,
    no_learner_reaches_a_shard,
)
