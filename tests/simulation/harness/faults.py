"""Injects faults into a fleet, one after another as the seed decides, until it is stopped.

At named fault points, synchronizers are killed or frozen, or their disks fill. All other faults
happen at a drawn time.
"""

import asyncio
import contextlib
import functools
import random
from collections.abc import Callable
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.values.versions import Version
from learner_client.transport.grpc import GrpcTransport
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.learner import Push, SimulatedLearner
from tests.simulation.harness.loop import Process
from tests.simulation.harness.machine import Machine
from tests.simulation.harness.redis_replicas import Snapshot
from tests.simulation.harness.rpc import stream_of
from tests.simulation.harness.synchronizer import SimulatedSynchronizer


def around(*names: str) -> tuple[str, ...]:
    """Returns the fault points before and after each of these operations."""
    return tuple(f"{name}:{moment}" for name in names for moment in ("before", "after"))


async def poll(is_done: Callable[[], bool]) -> None:
    """Waits for a condition of the fleet."""
    while not is_done():  # noqa: ASYNC110  the shipped code has no event for these conditions
        await asyncio.sleep(0.1)


WRITES: Final = ("write_entry", "write_record", "write_checkpoint")
"""The writes of a store, each of which may find the disk full."""

POINTS: Final = (
    # Effects of the election and of the engine.
    *("AcquireLease", "Lead", "StepDown"),
    *("AcceptPush", "MergeRound", "PersistRound", "PublishRound"),
    # Calls to the lease store.
    *around("renew", "acquire", "set_in_sync", "grant_incarnation"),
    "lease_store_answer",
    # Disk accesses.
    *around("load", "begin_term", "commit", "install"),
    *around(*WRITES) * 2,
    *("sync:before", "sync:before", "remove_file:after"),
    # Messages.
    *around("ReplicateRequest.ack", "ReportResponse.pull", "JoinResponse", "PushResponse"),
    *("ReplicateRequest.ack:received", "PushRequest.chunk:received"),
    *("ReplicateResponse.record:after", "ReplicateResponse.chunk:after"),
    *("WatchResponse.header:after", "WatchResponse.chunk:after"),
)
"""Where a synchronizer may be killed or frozen at any time of a run."""

SEEDING_POINTS: Final = (
    *around("open_run", "commit_seed", "mark_seeded"),
    *("ReplicateResponse.record:before", "PublishSeed"),
)
"""The same while a run is seeded; only a fault that is armed from the start meets these."""

_LEARNER_FAULTS: Final = (
    "kill",
    "freeze",
    "slow",
    "replace",
    "replace_in_push",
    "replay",
    "break_call",
)
_ARMED_S: Final = 3.0


class Profile(StrEnum):
    """Which faults a simulation has."""

    CALM = "calm"
    """None."""
    LEARNERS = "learners"
    """Faults of learners only."""
    RELAYS = "relays"
    """Faults of relays only, for which no learner may be blamed."""
    SINGLE = "single"
    """One at a time: the next fault waits until the fleet has recovered."""
    MULTI = "multi"
    """Overlapping faults."""
    RESTORED_LEASE_STORE = "restored_lease_store"
    """Overlapping faults, and the lease store is restored from old backups."""
    REDIS_FAILOVER = "redis_failover"
    """Overlapping faults, and the lease store fails over to replicas that lag."""
    LOST_HUB = "lost_hub"
    """See `tests.simulation.harness.lost_hub`."""
    COLD_START = "cold_start"
    """See `tests.simulation.harness.cold_start`."""


class Faults(Process):
    """The process that injects faults.

    Args:
        fleet: the target.
        rng: decides the faults.
        profile: which faults may happen.

    Attributes:
        limit_s: virtual time after which the faults stop at the latest.
    """

    def __init__(self, fleet: SimulatedFleet, rng: random.Random, profile: Profile) -> None:
        super().__init__(fleet.scheduler, "faults")
        self.fleet = fleet
        self.rng = rng
        self.profile = profile
        self.limit_s = rng.uniform(8.0, 16.0)
        self._num_rounds_wanted = rng.randint(8, 20)
        self._backup: Snapshot | None = None
        self._replaced: list[SimulatedLearner] = []
        overlapping = {Profile.MULTI, Profile.RESTORED_LEASE_STORE, Profile.REDIS_FAILOVER}
        fleet.oracle.has_overlapping_faults = profile in overlapping
        if profile is Profile.RELAYS:
            fleet.oracle.are_learners_healthy = True
        elif profile is not Profile.CALM:
            fleet.environment.is_faulty = True
            fleet.network.slow_transfers = rng.choice((0.01, 0.03, 0.1))
            fleet.network.push_loss = rng.choice((0.0, 0.01, 0.05))
        if profile is Profile.MULTI and fleet.oracle.has_standby:
            fleet.lease_store.extra_delay_s = self._delay_lease_store_call
        if profile is Profile.REDIS_FAILOVER:
            fleet.lease_store.primary.add_replicas(2)

    async def main(self) -> None:
        """Injects faults until `stop`."""
        rng = self.rng
        profile = self.profile
        if profile is Profile.CALM:
            return
        if profile not in {Profile.LEARNERS, Profile.RELAYS} and rng.random() < 0.15:
            self._arm_for_seeding()
            await self._wait_for_armed_fault(2 * _ARMED_S)
        else:
            await asyncio.sleep(rng.uniform(0.5, 4.0))
            await self._inject()
        while True:
            await asyncio.sleep(rng.uniform(0.05, 2.5))
            if profile is Profile.SINGLE:
                await poll(self.fleet.is_healthy)
            await self._inject()

    def is_finished(self) -> bool:
        """Returns whether the faults may stop before ``limit_s``."""
        return self.fleet.oracle.num_rounds_published >= self._num_rounds_wanted

    def stop(self) -> None:
        """Ends all faults, and from now on restarts every process that is dead."""
        fleet = self.fleet
        self.kill()
        self.disarm()
        fleet.environment.is_faulty = False
        fleet.lease_store.heal()
        fleet.network.heal()
        for server in (*fleet.synchronizers, *fleet.shards):
            server.heal_disk()
            server.on_point = None
        for learner in fleet.learners:
            learner.slow_until = 0.0
            learner.on_point = None
        for learner in self._replaced:
            learner.kill()
        self._supervise()

    def check_lost(self, lost: set[tuple[int, Version]]) -> None:
        """Checks the lost versions against what this scenario allows, beyond the oracle's rule."""

    def _supervise(self) -> None:
        """Repeats, because a delayed Join of a dead process may still fence a learner."""
        for process in self.fleet.processes:
            process.start()
        self.scheduler.call_later(0.5, self._supervise)

    def _arm_for_seeding(self) -> None:
        self.arm(self.rng.choice(SEEDING_POINTS), 1)

    async def _inject(self) -> None:
        rng = self.rng
        if self.profile is Profile.LEARNERS:
            self._hit_learner()
            return
        if self.profile is Profile.REDIS_FAILOVER and rng.random() < 0.5:
            await self._fail_over_lease_store()
        elif rng.random() < 0.6:
            self.arm(rng.choice(POINTS), rng.choice((1, 1, 2, 3, 5)))
            await self._wait_for_armed_fault(_ARMED_S)
        else:
            fault = rng.choice(self._timed_faults())
            self.fleet.counts[f"fault{fault.__name__}"] += 1
            fault()
            if rng.random() < 0.3:
                self._hit_learner()
        if rng.random() < 0.04 and self.fleet.oracle.has_standby:
            self._lose_standby_disk()

    def _timed_faults(self) -> list[Callable[[], None]]:
        faults = [self._partition_leader] * 4 + [self._break_call] * 2
        faults += [self._kill_lease_store, self._freeze_lease_store]
        if self.profile is not Profile.REDIS_FAILOVER:  # erasing would suspend the strict checks
            faults += [self._erase_lease_store]
        faults += [self._fill_disks, self._hit_synchronizer]
        if self.profile is not Profile.SINGLE:
            faults += [self._degrade_network, self._kill_all_synchronizers]
        if self.profile is Profile.RESTORED_LEASE_STORE:
            faults += [self._restore_lease_store] * 2
        return faults

    # -- faults at a point -----------------------------------------------------------------------

    @property
    def is_armed(self) -> bool:
        """Whether a fault waits for its point."""
        return self.fleet.synchronizers[0].on_point is not None

    def arm(self, point: str, nth: int) -> None:
        """Injects a fault into the synchronizer that passes a point for the nth time from now."""
        actions = ["kill", "kill", "freeze"]
        if point.partition(":")[0] in WRITES:
            actions += ["fill_disk"] * 2

        def on_point(synchronizer: SimulatedSynchronizer, name: str) -> None:
            nonlocal nth
            nth -= name == point
            if nth > 0:
                return
            self.disarm()
            action = self.rng.choice(actions)
            self.fleet.counts[f"{action}_at_{point}"] += 1
            if action == "kill":
                self.kill_for_a_while(synchronizer)
            elif action == "freeze":
                synchronizer.freeze(self._duration_s())
            else:
                synchronizer.disk_full_until = self.scheduler.now + self._duration_s()

        for synchronizer in self.fleet.synchronizers:
            synchronizer.on_point = functools.partial(on_point, synchronizer)

    def disarm(self) -> None:
        """Withdraws the fault that waits for its point."""
        for synchronizer in self.fleet.synchronizers:
            synchronizer.on_point = None

    async def _wait_for_armed_fault(self, limit_s: float) -> None:
        end = self.scheduler.now + limit_s
        await poll(lambda: not self.is_armed or self.scheduler.now >= end)
        self.disarm()

    # -- faults of synchronizers, lease store and network ----------------------------------------

    def kill_for_a_while(self, process: Process, seconds: float | None = None) -> None:
        """Kills a live process, or cuts the power of its machine, and restarts it later."""
        if process.is_alive:
            if isinstance(process, Machine) and self.rng.random() < 0.5:
                process.cut_power()
            else:
                process.kill()
            self.loop.call_later(seconds or self._duration_s(), process.start)

    def pick_leader(self) -> SimulatedSynchronizer:
        """Returns a synchronizer that serves a term, or any if none does."""
        synchronizers = self.fleet.synchronizers
        return self.rng.choice([x for x in synchronizers if x.engine is not None] or synchronizers)

    def _duration_s(self) -> float:
        return self.rng.choice((self.rng.uniform(0.1, 1.0), self.rng.uniform(1.0, 6.0)))

    def _partition_leader(self) -> None:
        fleet = self.fleet
        rng = self.rng
        leader = self.pick_leader()
        store = [fleet.lease_store.name]
        standbys = [x.name for x in fleet.synchronizers if x is not leader]
        learners = [x.name for x in fleet.learners[::2]]
        seconds = rng.choice((rng.uniform(0.2, 2.0), rng.uniform(2.0, 7.0)))
        for name in rng.choice((store, standbys, store + standbys, learners, standbys + learners)):
            fleet.network.cut(leader.name, name, seconds)

    def _kill_lease_store(self) -> None:
        self.kill_for_a_while(self.fleet.lease_store)

    def _freeze_lease_store(self) -> None:
        self.fleet.lease_store.freeze(self._duration_s())

    def _erase_lease_store(self) -> None:
        self._kill_lease_store()
        self.fleet.lease_store.erase()

    def _restore_lease_store(self) -> None:
        """Takes a backup and restores it, in turns."""
        if self._backup is None:
            self._backup = self.fleet.lease_store.backup()
        else:
            self.fleet.lease_store.restore(self._backup)
            self._backup = None

    async def _fail_over_lease_store(self) -> None:
        """Lets replicas lag while the lease or the in-sync set changes, then loses the primary."""
        fleet = self.fleet
        rng = self.rng
        leader = self.pick_leader()
        store = fleet.lease_store
        standbys = [x for x in fleet.synchronizers if x is not leader]
        fleet.counts["fault_fail_over_lease_store"] += 1
        lag_s = rng.uniform(0.1, 3.0) * fleet.settings.lease_timeout_s
        for replica in rng.sample(store.primary.replicas, rng.choice((1, 2, 2))):
            replica.stalled_until = self.scheduler.now + lag_s + 0.1
        if rng.random() < 0.3:
            self.kill_for_a_while(leader)
        else:
            for standby in standbys:
                fleet.network.cut(leader.name, standby.name, lag_s + self._duration_s())
        await asyncio.sleep(lag_s)
        leader = self.pick_leader()
        if rng.random() < 0.5:  # the node with the leader and the primary dies
            self.kill_for_a_while(leader)
            self.kill_for_a_while(store, rng.uniform(0.1, 2.0))
            store.fail_over()
        else:  # that node is partitioned, and both keep running
            store.fail_over([leader], self._duration_s())

    def _break_call(self) -> None:
        if calls := list(self.fleet.environment.rpc.calls):
            self.rng.choice(calls).break_off()

    def _fill_disks(self) -> None:
        until = self.scheduler.now + self.rng.uniform(0.5, 3.0)
        for synchronizer in self.fleet.synchronizers:
            synchronizer.disk_full_until = until

    def _lose_standby_disk(self) -> None:
        """Restarts a standby on an empty disk. The leader keeps its disk, though it may die."""
        fleet = self.fleet
        leader = self.pick_leader()
        standbys = [x for x in fleet.synchronizers if x is not leader]
        if leader.engine is None or any(x.is_leader for x in standbys):
            return
        standby = self.rng.choice(standbys)
        fleet.counts["fault_lose_standby_disk"] += 1
        self.kill_for_a_while(standby)
        fleet.oracle.on_store_destroyed(standby.identity.store_id)
        standby.replace_disk()
        if self.profile is Profile.MULTI and self.rng.random() < 0.5:
            self._erase_lease_store()
            self.kill_for_a_while(leader, self.rng.uniform(2.0, 9.0))

    def _degrade_network(self) -> None:
        network = self.fleet.network
        network.delayed, network.loss = self.rng.choice(((0.05, 0.0), (0.15, 0.1), (0.02, 0.2)))

        def recover() -> None:
            network.delayed = network.loss = 0.0

        self.loop.call_later(self.rng.uniform(1.0, 5.0), recover)

    def _hit_synchronizer(self) -> None:
        synchronizer = self.rng.choice(self.fleet.synchronizers)
        if self.rng.random() < 0.5:
            synchronizer.freeze(self._duration_s())
        else:
            self.kill_for_a_while(synchronizer)

    def _kill_all_synchronizers(self) -> None:
        for synchronizer in self.fleet.synchronizers:
            self.kill_for_a_while(synchronizer)

    def _delay_lease_store_call(self, leader: Process, command: str) -> float:
        """Delays some writes by seconds, and arranges that they are outdated when they arrive."""
        fleet = self.fleet
        rng = self.rng
        if command == "set_in_sync" and rng.random() < 0.1:
            fleet.counts["fault_delay_set_in_sync"] += 1
            if rng.random() < 0.7:
                standby = rng.choice([x for x in fleet.synchronizers if x is not leader])
                fleet.network.cut(leader.name, standby.name, rng.uniform(2.0, 5.0))
            return rng.uniform(0.4, 3.0)
        if command == "grant_incarnation" and rng.random() < 0.15:
            fleet.counts["fault_delay_grant_incarnation"] += 1
            delay_s = rng.uniform(0.4, 4.0)
            if rng.random() < 0.7:
                killed_s = delay_s + rng.uniform(0.1, 1.5)
                dead_s = rng.uniform(2.0, 6.0)
                self.loop.call_later(killed_s, self.kill_for_a_while, leader, dead_s)
            return delay_s
        return 0.0

    # -- faults of learners ----------------------------------------------------------------------

    def _hit_learner(self) -> None:
        rng = self.rng
        fleet = self.fleet
        learner = rng.choice(fleet.learners[1:])
        kind = rng.choice(_LEARNER_FAULTS)
        fleet.counts[f"fault_learner_{kind}"] += 1
        if kind == "kill":
            self.kill_for_a_while(learner)
        elif kind == "freeze":
            learner.freeze(self._duration_s())
        elif kind == "slow":
            learner.slow_until = self.scheduler.now + rng.uniform(1.0, 5.0)
            learner.slowdown = rng.uniform(2.0, 8.0)
        elif kind == "replace" and learner.is_alive:
            self._replace(learner, is_frozen=rng.random() < 0.5)
        elif kind == "replace_in_push":
            learner.on_point = functools.partial(self._replace_in_push, learner)
        elif kind == "replay":
            for push in rng.sample(learner.sent, min(3, len(learner.sent))):
                self.spawn(self._replay(push, rng.choice(fleet.synchronizers).address))
        elif kind == "break_call":
            self._break_call()

    def _replace_in_push(self, learner: SimulatedLearner, point: str) -> None:
        if point == "PushRequest.header:after":
            self._replace(learner, is_frozen=True)

    def _replace(self, learner: SimulatedLearner, *, is_frozen: bool) -> None:
        """Starts a second process under the same id while the first still runs or is frozen."""
        learner.on_point = None
        self._replaced.append(learner)
        name = f"{learner.learner_id}-{len(self._replaced)}"
        successor = SimulatedLearner(
            self.fleet.environment, learner.learner_id, learner.step_s, name=name
        )
        successor.knows_shards = learner.knows_shards
        successor.site = learner.site
        if is_frozen:
            learner.freeze(self._duration_s())
        self.fleet.learners[self.fleet.learners.index(learner)] = successor
        successor.start()

    async def _replay(self, push: Push, address: str) -> None:
        """Sends an old push again."""
        transport = GrpcTransport(address, opener=self.fleet.environment.rpc.open_channel)
        with contextlib.suppress(DilocoError):
            await transport.push(stream_of(push))
