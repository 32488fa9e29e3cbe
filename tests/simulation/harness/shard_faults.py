"""Adds faults of shards, at each point of the two-phase commit, to those of `Faults`."""

import functools
import random
from collections.abc import Callable, Sequence
from enum import StrEnum, auto
from typing import Final

from tests.simulation.harness.faults import Faults, Profile, around, poll
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.loop import Process
from tests.simulation.harness.shard import SimulatedShard
from tests.simulation.harness.synchronizer import SimulatedSynchronizer


class Actor(StrEnum):
    """The kind of process that passes a fault point."""

    LEADER = auto()
    LEADER_SHARD = auto()
    STANDBY = auto()
    STANDBY_SHARD = auto()


Point = tuple[Actor, str]


def _at(actor: Actor, *names: str) -> tuple[Point, ...]:
    return tuple((actor, name) for name in names)


COMMIT_POINTS: Final = (
    # The sum.
    *_at(Actor.LEADER_SHARD, "ControlRequest.expect:received", "PushRequest.chunk:received"),
    *_at(Actor.LEADER_SHARD, "ControlRequest.add:received", "ControlRequest.squares:received"),
    # The first phase.
    *_at(Actor.LEADER_SHARD, "ControlRequest.prepare:received", *around("write_entry", "prepared")),
    *_at(Actor.LEADER, *around("write_record")),
    # Replication.
    *_at(Actor.LEADER_SHARD, "ReadResponse.file:after"),
    *_at(Actor.STANDBY_SHARD, "ControlRequest.load:received", *around("write_entry", "loaded")),
    *_at(Actor.STANDBY, *around("write_record")),
    *_at(Actor.LEADER, "ReplicateRequest.ack:received"),
    # The second phase, and what follows it.
    *_at(Actor.LEADER_SHARD, "ControlRequest.load:received", *around("loaded")),
    *_at(Actor.LEADER, "PublishRound"),
    *_at(Actor.LEADER_SHARD, "WatchResponse.header:after"),
    *_at(Actor.LEADER_SHARD, *around("write_checkpoint"), "remove_file:after"),
)
"""The points of a round, in order."""

SEED_POINTS: Final = (
    *_at(Actor.LEADER_SHARD, "write_file:before", "PushRequest.chunk:received"),
    *_at(Actor.LEADER_SHARD, *around("write_checkpoint"), "prepared:after", "loaded:before"),
    *_at(Actor.LEADER, *around("commit_seed")),
    *_at(Actor.STANDBY_SHARD, *around("write_checkpoint")),
)
"""The points of the seed."""

_ARMED_S: Final = 3.0


class ShardFault(StrEnum):
    """What happens to a shard."""

    KILL = auto()
    CUT_POWER = auto()
    FREEZE = auto()
    CUT_FROM_SYNCHRONIZER = auto()
    CUT_FROM_LEARNERS = auto()
    CUT_FROM_REPLICA = auto()
    ISOLATE = auto()
    FILL_DISK = auto()
    EMPTY_VOLUME = auto()


def hit(fleet: SimulatedFleet, shard: SimulatedShard, fault: ShardFault, seconds: float) -> None:
    """Injects a fault that lasts for some virtual seconds."""
    peers: dict[ShardFault, Sequence[Process]] = {
        ShardFault.CUT_FROM_SYNCHRONIZER: [x for x in fleet.synchronizers if shard in x.shards],
        ShardFault.CUT_FROM_LEARNERS: fleet.learners,
        ShardFault.CUT_FROM_REPLICA: fleet.shards,
        ShardFault.ISOLATE: fleet.processes,
    }
    if fault in peers:
        for peer in peers[fault]:
            fleet.network.cut(shard.name, peer.name, seconds)
    elif fault is ShardFault.FREEZE:
        shard.freeze(seconds)
    elif fault is ShardFault.FILL_DISK:
        shard.disk_full_until = fleet.scheduler.now + seconds
    else:
        shard.kill()
        if fault is ShardFault.CUT_POWER:
            shard.cut_power()
        elif fault is ShardFault.EMPTY_VOLUME:
            shard.replace_volume()
        fleet.scheduler.call_later(seconds, shard.start)


def at_point(
    fleet: SimulatedFleet,
    point: Point,
    action: Callable[[SimulatedSynchronizer, SimulatedShard | None], None],
    nth: int = 1,
) -> None:
    """Calls ``action`` once, when a point is passed for the nth time from now.

    Its arguments are the synchronizer of the replica, and the shard if that passed the point.
    """

    def on_point(owner: SimulatedSynchronizer, shard: SimulatedShard | None, name: str) -> None:
        nonlocal nth
        if owner.is_leader:
            actor = Actor.LEADER if shard is None else Actor.LEADER_SHARD
        else:
            actor = Actor.STANDBY if shard is None else Actor.STANDBY_SHARD
        nth -= (actor, name) == point
        if nth <= 0:
            for server in (*fleet.synchronizers, *fleet.shards):
                server.on_point = None
            action(owner, shard)

    for synchronizer in fleet.synchronizers:
        for shard in (None, *synchronizer.shards):
            (shard or synchronizer).on_point = functools.partial(on_point, synchronizer, shard)


def without_standby(points: Sequence[Point]) -> list[Point]:
    """Returns the points that a fleet passes even if it has no standby."""
    return [
        (actor, name)
        for actor, name in points
        if actor in {Actor.LEADER, Actor.LEADER_SHARD}
        and not name.startswith(("Read", "Replicate"))
    ]


class ShardFaults(Faults):
    """Like `Faults`, but most faults hit a shard."""

    def __init__(self, fleet: SimulatedFleet, rng: random.Random, profile: Profile) -> None:
        super().__init__(fleet, rng, profile)
        self.limit_s *= 2  # every round takes more messages

    def disarm(self) -> None:
        """See `Faults.disarm`."""
        super().disarm()
        for shard in self.fleet.shards:
            shard.on_point = None

    def _arm_for_seeding(self) -> None:
        if self.rng.random() < 0.3:
            super()._arm_for_seeding()
        else:
            self._arm_shard(SEED_POINTS)

    async def _inject(self) -> None:
        draw = self.rng.random()
        if draw > 0.1:  # or most faults would end before the first round
            await poll(lambda: self.fleet.oracle.num_rounds_published > 0)
        if self.profile is Profile.LEARNERS or draw < 0.35:
            await super()._inject()
        elif draw < 0.5:
            self._hit_shard("any_time", self.rng.choice(self.fleet.synchronizers), None)
        else:
            self._arm_shard(COMMIT_POINTS)
            await self._wait_for_armed_fault(_ARMED_S)

    def _arm_shard(self, points: Sequence[Point]) -> None:
        point = self.rng.choice(
            points if self.fleet.oracle.has_standby else without_standby(points)
        )
        action = functools.partial(self._hit_shard, "_".join(point))
        at_point(self.fleet, point, action, self.rng.choice((1, 1, 2, 3)))

    def _hit_shard(
        self, where: str, owner: SimulatedSynchronizer, shard: SimulatedShard | None
    ) -> None:
        fleet = self.fleet
        rng = self.rng
        if shard is None or rng.random() < 0.25:
            shard = rng.choice(owner.shards)
        # Without a standby, an empty volume ends the run.
        weights = {
            ShardFault.KILL: 2.0,
            ShardFault.CUT_POWER: 2.0,
            ShardFault.EMPTY_VOLUME: 0.4 + 2 * fleet.oracle.has_standby,
        }
        (fault,) = rng.choices(list(ShardFault), [weights.get(x, 1.0) for x in ShardFault])
        fleet.counts[f"{fault}_shard_at_{where}"] += 1
        hit(fleet, shard, fault, self._duration_s())
        if self.profile is not Profile.SINGLE and rng.random() < 0.15:
            self.kill_for_a_while(owner)  # the whole machine fails
