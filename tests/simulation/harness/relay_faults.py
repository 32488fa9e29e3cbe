"""Adds faults of relays, and of their peers at each point of a sum, to those of `Faults`."""

import functools
import random
from collections.abc import Callable, Sequence
from enum import StrEnum, auto
from typing import Final

from tests.simulation.harness.faults import Faults, Profile, poll
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.loop import Process
from tests.simulation.harness.relay import SimulatedRelay
from tests.simulation.harness.shard_faults import ShardFaults

SUM_POINTS: Final = (
    # The pushes.
    *("expect", "PushRequest.chunk:received", "validated"),
    # Their sum.
    *("sum", "summed", "PushRequest.header:after", "PushRequest.chunk:after", "forget"),
    # The update.
    *("FetchRangeRequest:after", "WatchResponse.header:after", "WatchResponse.chunk:after"),
)
"""The points that a relay passes in a round, in order."""

_ARMED_S: Final = 3.0


class RelayFault(StrEnum):
    """What happens to a relay. If its worker hangs, it still sends heartbeats."""

    KILL = auto()
    FREEZE = auto()
    HANG_WORKER = auto()
    CUT_FROM_HUB = auto()
    CUT_FROM_SHARDS = auto()
    CUT_FROM_A_LEARNER = auto()
    CUT_FROM_LEARNERS = auto()


def hit(fleet: SimulatedFleet, relay: SimulatedRelay, fault: RelayFault, seconds: float) -> None:
    """Injects a fault that lasts for some virtual seconds."""
    learners = fleet.learners_of(relay.site)
    peers: dict[RelayFault, Sequence[Process]] = {
        RelayFault.CUT_FROM_HUB: (*fleet.synchronizers, *fleet.shards),
        RelayFault.CUT_FROM_SHARDS: fleet.shards,
        RelayFault.CUT_FROM_A_LEARNER: [fleet.environment.rng.choice(learners)],
        RelayFault.CUT_FROM_LEARNERS: learners,
    }
    if fault in peers:
        for peer in peers[fault]:
            fleet.network.cut(relay.name, peer.name, seconds)
    elif fault is RelayFault.FREEZE:
        relay.freeze(seconds)
    elif fault is RelayFault.KILL:
        relay.kill()
        fleet.scheduler.call_later(seconds, relay.start)
    elif relay.is_running:
        relay.runner.hangs_until = fleet.scheduler.now + seconds


def at_point(
    fleet: SimulatedFleet, point: str, action: Callable[[SimulatedRelay], None], nth: int = 1
) -> None:
    """Calls ``action`` once, with the relay that passes a point for the nth time from now."""

    def on_point(relay: SimulatedRelay, name: str) -> None:
        nonlocal nth
        nth -= name == point
        if nth <= 0:
            for other in fleet.relays:
                other.on_point = None
            action(relay)

    for relay in fleet.relays:
        relay.on_point = functools.partial(on_point, relay)


class RelayFaults(Faults):
    """Like `Faults`, but most faults hit a relay, or another process while a relay works."""

    def __init__(self, fleet: SimulatedFleet, rng: random.Random, profile: Profile) -> None:
        super().__init__(fleet, rng, profile)
        self.limit_s += 8.0  # a relay attaches only once the run has begun

    @property
    def is_armed(self) -> bool:
        """See `Faults.is_armed`."""
        return super().is_armed or self.fleet.relays[0].on_point is not None

    def disarm(self) -> None:
        """See `Faults.disarm`."""
        super().disarm()
        for relay in self.fleet.relays:
            relay.on_point = None

    async def _inject(self) -> None:
        rng = self.rng
        draw = self.rng.random()
        if draw > 0.1:  # or most faults would end before the first round
            await poll(lambda: self.fleet.oracle.num_rounds_published > 0)
        if draw < 0.3 and self.profile is not Profile.RELAYS:
            await super()._inject()
        elif rng.random() < 0.15:
            self._hit_at("any_time", rng.choice(self.fleet.relays))
        else:
            point = rng.choice(SUM_POINTS)
            action = functools.partial(self._hit_at, point)
            at_point(self.fleet, point, action, rng.choice((1, 1, 2, 3)))
            await self._wait_for_armed_fault(_ARMED_S)

    def _hit_at(self, where: str, relay: SimulatedRelay) -> None:
        """Hits the relay, or one of its peers, or both."""
        fleet = self.fleet
        rng = self.rng
        draw = 1.0 if self.profile is Profile.RELAYS else rng.random()
        if draw < 0.5:
            self._hit_peer(where, relay)
        if draw > 0.3:
            faults = [x for x in RelayFault if fleet.shards or x is not RelayFault.CUT_FROM_SHARDS]
            fault = rng.choice([*faults, RelayFault.KILL, RelayFault.FREEZE])
            fleet.counts[f"{fault}_relay_at_{where}"] += 1
            hit(fleet, relay, fault, self._duration_s())

    def _hit_peer(self, where: str, relay: SimulatedRelay) -> None:
        rng = self.rng
        leader = self.pick_leader()
        peers: dict[str, Sequence[Process]] = {"learner": self.fleet.learners_of(relay.site)}
        if self.profile is not Profile.LEARNERS:
            peers |= {"leader": [leader], "shard": leader.shards}
        kind = rng.choice([kind for kind, x in peers.items() if x])
        action = rng.choice(("kill", "freeze"))
        peer = rng.choice(peers[kind])
        self.fleet.counts[f"{action}_{kind}_at_relay_{where}"] += 1
        if action == "kill":
            self.kill_for_a_while(peer)
        else:
            peer.freeze(self._duration_s())


class RelayAndShardFaults(RelayFaults, ShardFaults):
    """The faults of a fleet that has both."""
