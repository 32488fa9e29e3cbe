"""Directed scenarios for sequences of faults that drawn seeds meet too rarely.

Each must converge with the shipped code, and catches a mutant in simulation_mutants.py.
"""

import asyncio
import contextlib
import itertools
import random
from dataclasses import replace

from grpc.aio import AioRpcError

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.v1.admin_pb2 import PromoteRequest
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from synchronizer_server.core.election import TERM_GAP
from tests.simulation.harness.convergence import check_convergence
from tests.simulation.harness.faults import Faults, Profile
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.learner import SimulatedLearner
from tests.simulation.harness.lineages import bits_of
from tests.simulation.harness.loop import Process
from tests.simulation.harness.run import draw_settings, running
from tests.support.messages import mentions

LIMIT_S = 120.0
FOREVER_S = 1e6


class DirectedFleet(SimulatedFleet):
    """A fleet whose only faults are those of the test."""

    def until(self, is_done):
        assert self.scheduler.run(self.scheduler.now + LIMIT_S, is_done), self.describe()

    def publish_rounds(self, number=3):
        target = self.oracle.num_rounds_published + number
        self.until(lambda: self.oracle.num_rounds_published >= target)

    def until_healthy(self):
        """Returns the leader, then the standbys."""
        self.publish_rounds()
        self.until(self.is_healthy)
        return sorted(self.synchronizers, key=lambda x: x is not self.leader())

    def wait(self, seconds):
        self.scheduler.run(self.scheduler.now + seconds)

    def partition(self, side, other_side, seconds=FOREVER_S):
        for here, there in itertools.product(side, other_side):
            self.network.cut(here.name, there.name, seconds)

    def promote(self, standby):
        """Promotes a standby that cannot be elected; returns why it refuses, or None."""
        self.oracle.has_forced_promotion = True
        request = PromoteRequest(lost_hub=True, request_id="promote")
        answers = self.call_admin(standby, "Promote", request, 2 * self.settings.lease_timeout_s)
        self.until(lambda: bool(answers))
        return answers[0]

    def call_admin(self, synchronizer, method, request, after_s=0.0):
        """Starts a call. Returns a list that receives why it was refused, or None."""
        answers = []

        async def call():
            await asyncio.sleep(after_s)
            admin = AdminServiceStub(self.environment.rpc.open_channel(synchronizer.address))
            try:
                await getattr(admin, method)(request)
            except AioRpcError as error:
                answers.append(error_from_rpc(error).reason)
            else:
                answers.append(None)

        operator = Process(self.scheduler, "operator")
        operator.start()
        operator.spawn(call())
        return answers

    def converge(self):
        """Ends all faults and returns the versions that were lost."""
        Faults(self, random.Random(0), Profile.CALM).stop()
        return check_convergence(self)


@contextlib.contextmanager
def directed_fleet(
    seed,
    num_synchronizers=2,
    num_shards=0,
    sites=(),
    num_relays=1,
    *,
    durability="disk",
    **settings,
):
    rng = random.Random(seed)
    drawn = replace(draw_settings(rng, Profile.CALM), **{"replication": "one", **settings})
    fleet = DirectedFleet(
        drawn,
        num_synchronizers,
        rng,
        num_shards,
        sites=sites,
        num_relays=num_relays,
        durability=durability,
    )
    with running(fleet):
        yield fleet


def an_empty_store_wins_on_an_erased_lease_store(seed):
    """It learns from a learner that it lacks the run, and must let the former leader back in."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        fleet.oracle.has_overlapping_faults = True
        standby.kill()
        fleet.oracle.on_store_destroyed(standby.identity.store_id)
        standby.replace_disk()
        fleet.partition([leader], [standby])
        standby.start()
        fleet.wait(0.2)  # it reads the leader's term from the lease store
        leader.kill()
        fleet.lease_store.erase()
        fleet.until(lambda: standby.is_leader)
        fleet.until(lambda: not standby.is_leader)
        assert fleet.lease_store.data.in_sync == {standby.identity.store_id}
        assert not fleet.converge()


def leave_the_standby_behind(fleet, *, keeps_running=False):
    """Returns the leader, the standby, and what Redis held while that was still in sync."""
    leader, standby = fleet.until_healthy()
    saved = fleet.lease_store.backup()
    if keeps_running:
        fleet.partition([standby], [leader, fleet.lease_store])
    else:
        standby.kill()
    fleet.publish_rounds(5)
    return leader, standby, saved


def restart_redis(fleet, saved):
    fleet.lease_store.kill()
    fleet.lease_store.fall_back(saved)
    fleet.lease_store.start()


def check_waits_for_the_leader(fleet, leader, standby):
    fleet.network.heal()
    standby.start()
    fleet.wait(10 * fleet.settings.lease_timeout_s)
    why = standby.why_not_ready
    assert mentions(why, leader.address, f"`diloco promote --lost-hub --address {standby.address}`")


def start_a_stale_standby_first(seed, *, is_redis_empty=False, keeps_running=False):
    with directed_fleet(seed) as fleet:
        leader, standby, saved = leave_the_standby_behind(fleet, keeps_running=keeps_running)
        leader.cut_power()
        restart_redis(fleet, None if is_redis_empty else saved)
        check_waits_for_the_leader(fleet, leader, standby)
        assert not fleet.converge()


def a_stale_standby_starts_first_on_an_empty_redis(seed):
    """Nothing but the former leader's store knows of the later rounds."""
    start_a_stale_standby_first(seed, is_redis_empty=True)


def a_stale_standby_starts_first_on_an_old_redis(seed):
    """Redis lists it as in sync again."""
    start_a_stale_standby_first(seed)


def redis_restarts_with_old_data_beside_a_stale_standby_that_kept_running(seed):
    """The standby has seen a live term, but that was before the restart."""
    start_a_stale_standby_first(seed, keeps_running=True)


def redis_restarts_with_old_data_and_the_leader_dies_after_one_renewal(seed):
    """The lease is live, so that renewal must also have corrected the in-sync set."""
    with directed_fleet(seed, lease_timeout_s=4.0) as fleet:
        leader, standby, saved = leave_the_standby_behind(fleet, keeps_running=True)
        redis = fleet.lease_store
        restart_redis(fleet, {**saved, "lease": None})
        fleet.until(lambda: redis.data.held() is not None)
        leader.kill()
        check_waits_for_the_leader(fleet, leader, standby)
        assert not fleet.converge()


def the_fuller_store_is_still_loading_when_the_stale_one_asks(seed):
    """It answers, but has no position yet."""
    with directed_fleet(seed) as fleet:
        leader, standby, _ = leave_the_standby_behind(fleet)
        leader.kill()
        restart_redis(fleet, None)
        leader.start()
        fleet.until(lambda: leader.leadership.core.leader_id == leader.process_id)
        leader.disk_hangs_until = FOREVER_S
        check_waits_for_the_leader(fleet, leader, standby)
        assert not fleet.converge()


def the_former_leader_returns_after_a_stale_standby_was_promoted(seed):
    """The run has passed its last global step, but on another lineage. It keeps its rounds."""
    with directed_fleet(seed) as fleet:
        leader, standby, _ = leave_the_standby_behind(fleet)
        leader.kill()
        restart_redis(fleet, None)
        check_waits_for_the_leader(fleet, leader, standby)
        assert fleet.promote(standby) is None
        fleet.publish_rounds(20)
        assert fleet.converge()
        assert fleet.counts["rescues"] == 1


def a_former_leader_returns_long_after_an_ordinary_failover(seed):
    """Its last round was never published, and is not worth a snapshot."""
    with directed_fleet(seed) as fleet:
        leader, _ = fleet.until_healthy()
        leader.on_point = lambda name: leader.kill() if name == "commit:after" else None
        fleet.until(lambda: not leader.is_alive)
        fleet.publish_rounds(20)
        assert not fleet.converge()
        assert not leader.store.snapshots.complete()


def a_standby_dies_before_it_syncs_a_record_and_then_loses_power(seed):
    """Its next run finds the record, and acknowledges it without writing it again."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        standby.on_point = lambda name: standby.kill() if name == "write_record:after" else None
        fleet.until(lambda: not standby.is_alive)
        standby.on_point, num_published = None, fleet.oracle.num_rounds_published
        standby.start()
        fleet.until(lambda: fleet.oracle.num_rounds_published > num_published)
        leader.kill()
        standby.cut_power()
        assert not fleet.converge()


def the_leader_loses_unsynced_rounds_and_returns_before_its_standby(seed):
    """Redis still lists it as in sync, but only the standby has every published round."""
    with directed_fleet(seed, durability="standby") as fleet:
        leader, standby = fleet.until_healthy()
        disk = leader.disk

        def has_published_an_unsynced_round():
            term, global_step = fleet.tip_of(leader)
            is_synced = disk.is_durable(disk.paths.record(term, global_step))
            return fleet.oracle.num_rounds_published == global_step and not is_synced

        fleet.until(has_published_an_unsynced_round)
        standby.freeze(4 * fleet.settings.lease_timeout_s)
        disk.plant(disk.paths.record(*fleet.tip_of(leader)), b"")  # The power cut might spare it.
        leader.cut_power()
        leader.start()
        assert fleet.tip_of(leader) < fleet.tip_of(standby), "the leader has lost no round"
        assert not fleet.converge()


def a_restarted_standby_brings_a_forced_term_to_the_hub(seed):
    """Its store knows the term but not its leader, who must not be deposed by the news."""
    with directed_fleet(seed, 3) as fleet:
        leader, promoted, standby = fleet.until_healthy()
        hub = [leader, fleet.lease_store]
        fleet.partition(hub, [promoted, standby, *fleet.learners])
        assert fleet.promote(promoted) is None
        fleet.until(lambda: fleet.tip_of(standby) > (TERM_GAP, 0))
        standby.kill()
        fleet.partition([standby], [promoted])
        fleet.partition([standby], hub, seconds=0.0)
        standby.start()
        fleet.until(lambda: not leader.is_leader)
        fleet.partition([leader], [promoted], seconds=0.0)
        fleet.wait(5.0)
        assert promoted.is_leader, "the forced leader was deposed"
        assert not fleet.converge()


def a_learner_pushes_against_a_lost_version(seed):
    """It comes from the hub with versions of a higher number, and its updates are delayed."""
    with directed_fleet(seed, num_learners=2) as fleet:
        leader, promoted = fleet.until_healthy()
        fleet.partition([leader, fleet.lease_store, *fleet.learners], [promoted])
        assert fleet.promote(promoted) is None
        fleet.publish_rounds(2 * fleet.settings.num_fragments)
        delays = [2.0] * len(fleet.learners)

        def delay_first_updates(name):
            if name == "WatchResponse.header:after" and delays:
                fleet.network.transfer_s = next_transfer_s

        def next_transfer_s():
            del fleet.network.transfer_s
            return delays.pop()

        promoted.on_point = delay_first_updates
        fleet.network.heal()
        fleet.wait(10.0)
        assert fleet.converge(), "the hub's rounds after the fork are lost"


def all_synchronizers_restart_on_an_erased_lease_store(seed):
    """Only the stores remember the last term, and the next one must be higher."""
    with directed_fleet(seed) as fleet:
        fleet.until_healthy()
        for synchronizer in fleet.synchronizers:
            synchronizer.kill()
        fleet.lease_store.erase()
        assert not fleet.converge()


def the_winner_loses_the_lease_store_before_it_writes_in_sync(seed):
    """The former leader still counts as in sync, so no round may be published without it."""
    with directed_fleet(seed, lease_timeout_s=4.0) as fleet:
        leader, standby = fleet.until_healthy()
        # Learners can still join, so that a round is ready while the lease lasts.
        fleet.lease_store.extra_delay_s = lambda caller, command: (
            FOREVER_S if caller is standby and command in {"renew", "set_in_sync"} else 0.0
        )
        leader.kill()
        fleet.wait(10.0)
        assert not fleet.converge()


def a_delayed_write_names_a_standby_that_has_died_since(seed):
    """It arrives after the write that removed the standby again, and must be refused."""
    with directed_fleet(seed, lease_timeout_s=4.0) as fleet:
        leader, standby = fleet.until_healthy()
        standby.kill()
        fleet.until(lambda: fleet.lease_store.data.in_sync == {leader.identity.store_id})
        delays = [6.5]
        fleet.lease_store.extra_delay_s = lambda _, command: (
            delays.pop() if command == "set_in_sync" and delays else 0.0
        )
        standby.start()
        fleet.until(lambda: not delays)
        standby.kill()
        fleet.wait(9.0)
        assert not fleet.converge()


def replace_during_push(fleet, host):
    learner = fleet.learners[0]
    successor = SimulatedLearner(fleet.environment, learner.learner_id, learner.step_s, name=host)

    def replace_learner(name):
        if name == "PushRequest.header:after" and not successor.is_alive:
            learner.freeze(0.5)
            successor.start()

    learner.on_point = replace_learner
    fleet.until(lambda: not learner.is_alive)
    fleet.learners[0] = successor


def a_learner_is_replaced_during_its_push(seed):
    """The payload arrives in time, but from an incarnation that is fenced by then."""
    with directed_fleet(seed, num_learners=2, quorum=2, push_floor_s=2.0) as fleet:
        fleet.until_healthy()
        for number in range(3):  # The drawn latencies do not give that order every time.
            replace_during_push(fleet, f"successor{number}")
        assert not fleet.converge()


def a_learner_is_replaced_after_its_push_was_accepted(seed):
    """Its round still waits for another learner, and must keep that contribution."""
    with directed_fleet(seed, num_learners=2, quorum=2, push_floor_s=2.0) as fleet:
        leader, _ = fleet.until_healthy()
        learner, slow = fleet.learners
        successor = SimulatedLearner(
            fleet.environment, learner.learner_id, learner.step_s, name="successor"
        )

        def delay_push(name):
            if name == "PushRequest.header:before":
                slow.on_point = None
                slow.freeze(1.0)

        def is_only_one_accepted():
            rounds = leader.engine.core.state.rounds
            return any(list(x.accepted) == [learner.learner_id] and x.pending for x in rounds)

        slow.on_point = delay_push
        fleet.until(lambda: not slow.is_running)
        fleet.until(is_only_one_accepted)
        successor.start()
        fleet.until(lambda: not learner.is_alive)
        fleet.learners[0] = successor
        assert not fleet.converge()


def a_grant_reaches_the_lease_store_after_its_learner_has_joined(seed):
    """It must record the incarnation that is in use, or a leader would fence that learner."""
    with directed_fleet(seed, num_learners=2) as fleet:
        leader, _ = fleet.until_healthy()
        delay_s = 5 * fleet.settings.lease_timeout_s
        delays = [delay_s]
        fleet.lease_store.extra_delay_s = lambda _, command: (
            delays.pop() if command == "grant_incarnation" and delays else 0.0
        )
        fleet.learners[0].kill()
        fleet.learners[0].start()
        fleet.until(lambda: not delays)
        fleet.wait(delay_s + 0.1)  # A wrong entry would expire, because no heartbeat renews it.
        leader.kill()
        assert not fleet.converge()


def a_learner_pushes_twice_from_one_base(seed):
    """Its updates are late, and it tracks no pushes, as after one that was judged harmful."""
    with directed_fleet(seed, num_learners=2, quorum=1) as fleet:
        fleet.until_healthy()
        exchange = fleet.learners[0].exchange
        exchange._pending.take = lambda **_: []
        exchange.distrust_work()
        fleet.publish_rounds(3 * fleet.settings.num_fragments)
        del exchange._pending.take
        assert not fleet.converge()
        assert exchange.counts.pushes[Reason.ALREADY_MERGED]


def a_forced_promotion_fails_on_a_full_disk_and_is_repeated(seed):
    """The standby must go on following after it has sent the error to the operator."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        fleet.partition([leader, fleet.lease_store], [standby])
        standby.disk_full_until = FOREVER_S
        assert fleet.promote(standby) is Reason.DISK_FULL, "it cannot record the promotion"

        def fill_disk(name):
            if name == "begin_term:before":
                standby.disk_full_until = FOREVER_S

        standby.disk_full_until, standby.on_point = 0.0, fill_disk
        assert fleet.promote(standby) is Reason.DISK_FULL, "it cannot begin its term"
        standby.disk_full_until, standby.on_point = 0.0, None
        assert fleet.promote(standby) is None
        fleet.converge()


def a_standby_takes_over_after_it_failed_to_write_a_round(seed):
    """It has applied that round in memory, and must lead from the record before it."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()

        def fill_disk(name):
            if name == "write_record:before" and leader.is_alive:
                standby.disk_full_until = fleet.scheduler.now + 0.01
                leader.kill()

        standby.on_point = fill_disk
        fleet.until(lambda: standby.engine is not None)
        assert not fleet.converge()


def checkpoint_steps(synchronizer):
    return [held.files[0].position.global_step for held in synchronizer.store.cut().held]


def a_checkpoint_fails_on_a_full_disk(seed):
    """Later checkpoints must shorten the logs again."""
    with directed_fleet(seed) as fleet:
        leader, _ = fleet.until_healthy()

        def fill_disk(name):
            if name == "write_checkpoint:before":
                leader.disk_full_until, leader.on_point = fleet.scheduler.now + 0.01, None

        leader.on_point = fill_disk
        fleet.until(lambda: leader.on_point is None)
        _, failed_at = fleet.tip_of(leader)
        fleet.until(lambda: max(checkpoint_steps(leader)) > failed_at)
        assert not fleet.converge()


def a_learner_pushes_against_a_base_that_is_several_versions_old(seed):
    """The leader rebuilds that base from its log, although newer checkpoints have replaced it."""
    patient = {"recipe": "classic", "heartbeat_timeout_s": 60.0, "quarantine_after": 0}
    with directed_fleet(seed, num_learners=2, retained_updates=4, **patient) as fleet:
        fleet.until_healthy()
        learner = fleet.learners[0]
        pending = learner.exchange._pending
        pending.take = lambda **_: []  # it applies no updates
        learner.loop.is_paused = True  # frozen for a number of rounds, not of seconds
        fleet.publish_rounds(2 * fleet.settings.num_fragments + 1)
        learner.loop.resume()
        fleet.until(lambda: fleet.counts["rebases_from_the_store"] > 0)
        del pending.take
        assert not fleet.converge()


def retained_versions_outlive_the_checkpoints_that_replace_them(seed):
    """Each version that the leader accepts as a base can be rebuilt from its store."""
    with directed_fleet(seed, retained_updates=4) as fleet:
        leader, _ = fleet.until_healthy()
        fleet.publish_rounds(7 * fleet.settings.num_fragments)
        fleet.until(lambda: fleet.tip_of(leader)[1] == leader.engine.core.state.committed)
        lineage, states = leader.engine.core.state.lineage, fleet.oracle.lineages.states
        retained = [key for key in states if lineage.retains(*key)]
        assert len(retained) == 5 * fleet.settings.num_fragments
        for key in retained:
            assert bits_of(leader.store.state_at(*key)) == bits_of(states[key])


def a_standby_that_missed_rounds_restarts_while_the_leader_is_dead(seed):
    """Its own store still says that it is in sync, but it must wait for the leader's return."""
    with directed_fleet(seed, 3) as fleet:
        leader, stale, other = fleet.until_healthy()
        stale.kill()
        fleet.publish_rounds()
        leader.kill()
        other.kill()
        stale.start()
        fleet.wait(4 * fleet.settings.lease_timeout_s)
        assert not fleet.converge()


def a_standby_with_a_new_disk_takes_over(seed):
    """It received whole states instead of log entries."""
    with directed_fleet(seed) as fleet:
        leader, standby = fleet.until_healthy()
        standby.kill()
        fleet.oracle.on_store_destroyed(standby.identity.store_id)
        standby.replace_disk()
        standby.start()
        fleet.until(fleet.is_healthy)
        leader.kill()
        fleet.until(lambda: standby.engine is not None)
        assert not fleet.converge()


def a_standby_returns_after_checkpoints_replaced_its_versions(seed):
    """The remaining log entries do not fit its states, so it must receive whole ones."""
    with directed_fleet(seed, num_learners=2, num_fragments=3, sync_interval=3) as fleet:
        leader, standby = fleet.until_healthy()
        standby.kill()
        _, held = fleet.tip_of(standby)

        def has_gap():
            logs = [log.files for log in leader.store.cut().held]
            return any(files[1:] and files[0].position.global_step > held for files in logs)

        fleet.until(has_gap)
        fleet.environment.is_training = False
        standby.start()
        fleet.wait(5.0)
        assert fleet.tip_of(standby) == fleet.tip_of(leader), "the standby does not catch up"


def a_cut_stays_in_use_for_many_rounds(seed):
    """A slow standby or a snapshot still reads its files after checkpoints have replaced them."""
    with directed_fleet(seed, retained_updates=1) as fleet:
        leader, _ = fleet.until_healthy()
        cut = leader.store.cut()
        fleet.until(lambda: leader.store.cut().held[0].files[0] != cut.held[0].files[0])
        fleet.publish_rounds(2 * fleet.settings.num_fragments)
        states = {fragment: cut.state(fragment) for fragment in range(len(cut.held))}
        fleet.oracle.lineages.check_states(cut.record.versions, states)


def stall_redis_replicas_at(fleet, synchronizer, point):
    def stall(name):
        if name == point:
            synchronizer.on_point = None
            for replica in fleet.lease_store.primary.replicas:
                replica.stalled_until = FOREVER_S

    synchronizer.on_point = stall


def a_promoted_redis_replica_has_an_old_in_sync_set(seed):
    """It still lists the standby that the leader removed, and the leader dies with the primary."""
    with directed_fleet(seed, lease_timeout_s=4.0) as fleet:
        store = fleet.lease_store
        store.primary.add_replicas(2)
        leader, standby = fleet.until_healthy()
        stall_redis_replicas_at(fleet, leader, "set_in_sync:before")
        fleet.partition([leader, store], [standby])
        fleet.until(lambda: store.data.in_sync == {leader.identity.store_id})
        fleet.wait(3.0)
        leader.kill()
        store.fail_over()
        fleet.network.heal()
        assert standby.identity.store_id in store.data.in_sync
        fleet.until(lambda: standby.engine is not None)
        assert not fleet.converge()


def a_promoted_redis_replica_has_an_old_lease(seed):
    """It missed the grant of a term, and grants the same term to another standby."""
    with directed_fleet(seed, 3) as fleet:
        store = fleet.lease_store
        store.primary.add_replicas(2)
        leader, first, second = fleet.until_healthy()
        term = store.data.term
        fleet.partition([second], [first, store, *fleet.learners])
        leader.kill()
        stall_redis_replicas_at(fleet, first, "AcquireLease")
        fleet.until(lambda: store.data.term > term)
        fleet.wait(3.0)
        store.fail_over([first], FOREVER_S)
        assert store.data.term == term
        fleet.partition([second], [store, *fleet.learners], seconds=0.0)
        fleet.until(lambda: second.engine is not None)
        assert (store.data.term, first.is_leader) == (term + 1, False)
        assert not fleet.converge()


def the_leader_is_partitioned_together_with_the_redis_primary(seed):
    """The old primary accepts all its writes, while the standby wins on the new primary."""
    with directed_fleet(seed, num_learners=2) as fleet:
        fleet.lease_store.primary.add_replicas(2)
        leader, standby = fleet.until_healthy()
        fleet.partition([leader, fleet.learners[0]], [standby])
        fleet.partition([leader], [fleet.learners[1]])
        fleet.lease_store.fail_over([leader], FOREVER_S)
        fleet.until(lambda: standby.engine is not None)
        fleet.publish_rounds()
        assert not fleet.converge()


def a_standby_restarts_while_the_lease_store_is_down(seed):
    """The leader waits for it, and it must find the leader by asking its peers."""
    with directed_fleet(seed) as fleet:
        _, standby = fleet.until_healthy()
        fleet.lease_store.kill()
        standby.kill()
        fleet.wait(5.0)
        standby.start()
        fleet.publish_rounds()
        assert not fleet.converge()


SCENARIOS = (
    a_promoted_redis_replica_has_an_old_in_sync_set,
    a_promoted_redis_replica_has_an_old_lease,
    the_leader_is_partitioned_together_with_the_redis_primary,
    a_standby_restarts_while_the_lease_store_is_down,
    a_cut_stays_in_use_for_many_rounds,
    retained_versions_outlive_the_checkpoints_that_replace_them,
    a_standby_that_missed_rounds_restarts_while_the_leader_is_dead,
    a_standby_with_a_new_disk_takes_over,
    a_standby_returns_after_checkpoints_replaced_its_versions,
    a_standby_takes_over_after_it_failed_to_write_a_round,
    a_checkpoint_fails_on_a_full_disk,
    a_learner_pushes_against_a_base_that_is_several_versions_old,
    a_forced_promotion_fails_on_a_full_disk_and_is_repeated,
    all_synchronizers_restart_on_an_erased_lease_store,
    a_learner_is_replaced_during_its_push,
    a_learner_is_replaced_after_its_push_was_accepted,
    a_delayed_write_names_a_standby_that_has_died_since,
    the_winner_loses_the_lease_store_before_it_writes_in_sync,
    an_empty_store_wins_on_an_erased_lease_store,
    a_stale_standby_starts_first_on_an_empty_redis,
    a_stale_standby_starts_first_on_an_old_redis,
    redis_restarts_with_old_data_beside_a_stale_standby_that_kept_running,
    redis_restarts_with_old_data_and_the_leader_dies_after_one_renewal,
    the_fuller_store_is_still_loading_when_the_stale_one_asks,
    the_former_leader_returns_after_a_stale_standby_was_promoted,
    a_former_leader_returns_long_after_an_ordinary_failover,
    a_restarted_standby_brings_a_forced_term_to_the_hub,
    a_standby_dies_before_it_syncs_a_record_and_then_loses_power,
    the_leader_loses_unsynced_rounds_and_returns_before_its_standby,
    a_learner_pushes_against_a_lost_version,
    a_learner_pushes_twice_from_one_base,
    a_grant_reaches_the_lease_store_after_its_learner_has_joined,
)
