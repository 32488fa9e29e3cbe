"""The scenario of `diloco promote --lost-hub`: a partition, a forced promotion, and the healing.

Once the fleet is healthy, the hub is partitioned from the rest. The hub holds the leader, the lease
store, some learners and sometimes a standby. An operator promotes a standby outside the hub, and
retries while processes die on the way. Both sides then merge, and more processes die. Finally the
links heal one kind after another, so the hub learns of the later term from the lease store, a peer
or a learner.

The seed adds variants: two standbys that cannot reach each other are both promoted, the lease store
loses its data, the hub is partitioned again while links heal, learners change sides, or the
operator gives up because the standby's disk is full.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from typing import Final

import grpc.aio

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.election import TERM_GAP
from tests.simulation.harness.faults import POINTS, Faults, Profile, around, poll
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.loop import Process
from tests.simulation.harness.synchronizer import SimulatedSynchronizer

PROMOTION_POINTS: Final = (
    *around("write_promotion", "load", "begin_term", "commit"),
    *("Lead", "StepDown", "PublishRound"),
)
"""The fault points between a forced promotion and the first round that it publishes."""

_FOREVER_S: Final = 1e6
_PROMOTE_DEADLINE_S: Final = 6.0


class LostHub(Faults):
    """Loses the hub once, and heals the partition.

    Args:
        fleet: the target.
        rng: decides the faults and variants.
    """

    def __init__(self, fleet: SimulatedFleet, rng: random.Random) -> None:
        super().__init__(fleet, rng, Profile.LOST_HUB)
        self.limit_s = 120.0
        fleet.oracle.has_forced_promotion = True
        self._refusals: Counter[Reason] = Counter()
        self._promoted: list[SimulatedSynchronizer] = []
        self._is_healed = self._was_partitioned_again = False
        self._operator_gives_up = rng.random() < 0.1

    async def main(self) -> None:
        """Plays the scenario."""
        fleet = self.fleet
        rng = self.rng
        await poll(lambda: fleet.oracle.num_rounds_published >= 3 and fleet.is_healthy())
        await asyncio.sleep(rng.uniform(0.0, 3.0))
        leader = self.pick_leader()
        standbys = [x for x in fleet.synchronizers if x is not leader]
        promoted = rng.choice(standbys)
        hub: list[Process] = [leader, fleet.lease_store]
        hub += [x for x in standbys if x is not promoted and rng.random() < 0.5]
        hub += [x for x in fleet.learners[1:] if rng.random() < 0.5]
        outside = [x for x in (*fleet.synchronizers, *fleet.learners) if x not in hub]
        if rng.random() < 0.3:  # the standby falls out of sync first
            self._partition([promoted], [leader])
            await asyncio.sleep(rng.uniform(0.5, 4.0))
        self._partition(hub, outside)
        self._promoted = [promoted]
        third = [x for x in standbys if x is not promoted and x in outside]
        if third and rng.random() < 0.5:
            self._partition(third, [promoted])
            self._promoted += third
        for synchronizer in self._promoted:
            await self._promote(synchronizer)
        await self._run_split([leader, *self._promoted], rng.uniform(1.0, 8.0))
        if rng.random() < 0.15:
            fleet.counts["fault_erase_lease_store"] += 1
            fleet.lease_store.erase()
        if rng.random() < 0.3:
            await self._heal(hub, outside, num_kinds=rng.randint(1, 2))
            self._partition(hub, outside)
            self._was_partitioned_again = True
            fleet.counts["partitioned_again"] += 1
            await self._run_split([leader, *self._promoted], rng.uniform(0.5, 4.0))
        await self._heal(hub, outside, num_kinds=3)
        self._is_healed = True

    def is_finished(self) -> bool:
        """Returns whether the scenario has ended."""
        return self._is_healed

    def check_lost(self, lost: set[tuple[int, Version]]) -> None:
        """Checks that only rounds after the promoted store's newest record are lost.

        Rounds of a forced term may be lost only to a second forced term, or if they were published
        without replication before a second partition.
        """
        fleet = self.fleet
        assert self._is_healed, f"the scenario did not end; refusals: {self._refusals}"
        is_replicated = fleet.settings.replication == "one"
        nodes = fleet.oracle.lineages.nodes
        parents = [node.parent or (0, 0) for key, node in nodes.items() if key[0] >= TERM_GAP]
        if not parents and not is_replicated:
            return  # no forced term began, and these modes may lose rounds in any failover
        fork = min((key for key in parents if key[0] < TERM_GAP), default=(TERM_GAP, 0))
        may_lose_forced = len(self._promoted) > 1 or (
            self._was_partitioned_again and not is_replicated
        )
        for fragment, version in lost:
            key = (version.term, version.global_step)
            assert version.term < TERM_GAP or may_lose_forced, f"{key} of a forced term is lost"
            assert key > fork, f"{key} of fragment {fragment} is lost before the fork at {fork}"

    def _partition(self, side: Sequence[Process], other_side: Sequence[Process]) -> None:
        for here in side:
            for there in other_side:
                self.fleet.cut(here, there, _FOREVER_S)

    async def _promote(self, standby: SimulatedSynchronizer) -> None:
        """Calls Promote until the standby leads; it may die at any point on the way."""
        fleet = self.fleet
        rng = self.rng
        admin = admin_pb2_grpc.AdminServiceStub(fleet.environment.rpc.open_channel(standby.address))
        num_faults = rng.choice((0, 0, 1, 2))
        while not (standby.engine is not None and standby.leadership.core.is_forced):
            if num_faults and not self.is_armed:
                num_faults -= 1
                self.arm(rng.choice(PROMOTION_POINTS), rng.choice((1, 1, 2)))
            if self._operator_gives_up or rng.random() < 0.1:
                standby.disk_full_until = self.scheduler.now + rng.uniform(0.5, 3.0)
            request_id = f"promote-{next(self.scheduler.serial)}"
            request = admin_pb2.PromoteRequest(lost_hub=True, request_id=request_id)
            try:
                await admin.Promote(request, timeout=_PROMOTE_DEADLINE_S)
            except grpc.aio.AioRpcError as error:
                reason = error_from_rpc(error).reason
                self._refusals[reason] += 1
                if self._operator_gives_up and reason is Reason.DISK_FULL:
                    fleet.counts["operator_gave_up"] += 1
                    return
            await asyncio.sleep(0.3)
        fleet.counts["promoted"] += 1

    async def _run_split(self, leaders: list[SimulatedSynchronizer], seconds: float) -> None:
        """Lets all sides merge, while their leaders die and learners change sides."""
        rng = self.rng
        end = self.scheduler.now + seconds
        while self.scheduler.now < end:
            await asyncio.sleep(rng.uniform(0.3, 2.0))
            target = rng.choice((*leaders, leaders[-1], None))
            if target is None:
                self.arm(rng.choice(rng.choice((POINTS, PROMOTION_POINTS))), 1)
            elif rng.random() < 0.4:
                self.kill_for_a_while(target)
            if rng.random() < 0.2:
                self._move_learner(leaders)
        self.disarm()

    def _move_learner(self, leaders: list[SimulatedSynchronizer]) -> None:
        """Lets one learner reach exactly one of the leaders."""
        learner = self.rng.choice(self.fleet.learners)
        reachable = self.rng.choice(leaders)
        self._partition([learner], leaders)
        self.fleet.cut(learner, reachable, 0.0)
        self.fleet.counts["learner_changed_sides"] += 1

    async def _heal(self, hub: list[Process], outside: Sequence[Process], num_kinds: int) -> None:
        """Heals ``num_kinds`` of the three kinds of links, in a drawn order."""
        fleet = self.fleet
        rng = self.rng

        def kind_of(here: Process, there: Process) -> str:
            if here is fleet.lease_store:
                return "lease_store"
            are_peers = here in fleet.synchronizers and there in fleet.synchronizers
            return "synchronizers" if are_peers else "learners"

        kinds = rng.sample(("lease_store", "synchronizers", "learners"), num_kinds)
        fleet.counts[f"healed_first_{kinds[0]}"] += 1
        for kind in kinds:
            for here in hub:
                for there in outside:
                    if kind_of(here, there) == kind:
                        fleet.cut(here, there, 0.0)
            await asyncio.sleep(rng.choice((0.0, rng.uniform(0.5, 6.0))))
