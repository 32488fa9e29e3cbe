"""Cold starts: the hub loses power while a standby is behind, and comes back in a drawn order.

No store is lost, so the oracle allows no published round to be lost, and the fleet must merge again
without an operator. Redis returns with its data, empty, or with the data of an earlier time, when
the standby was still in sync.

The seed adds variants: the standby keeps running and is only cut off, the leader outlives Redis for
a moment, or the learners die too, so that none of them can tell a stale leader of a later term.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Final

from tests.simulation.harness.faults import POINTS, Faults, Profile, poll
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.machine import Machine
from tests.simulation.harness.synchronizer import SimulatedSynchronizer

_FOREVER_S: Final = 1e6


class ColdStarts(Faults):
    """Stops the hub and starts it again, once or twice.

    Args:
        fleet: the target.
        rng: decides the variants, the order and the pauses.
    """

    def __init__(self, fleet: SimulatedFleet, rng: random.Random) -> None:
        super().__init__(fleet, rng, Profile.COLD_START)
        self.limit_s = 240.0
        self._is_over = False
        fleet.oracle.has_overlapping_faults = True  # Only `disk` survives a power cut of all.

    async def main(self) -> None:
        """Plays the scenario."""
        for _ in range(self.rng.choice((1, 1, 2))):
            await poll(self.fleet.is_healthy)
            await self._start_cold()
        self._is_over = True

    def is_finished(self) -> bool:
        """Returns whether the scenario has ended."""
        return self._is_over

    def check_lost(self, lost: object) -> None:
        """Checks that the scenario has ended; the oracle checks the rounds."""
        assert self._is_over, "the fleet did not recover from a cold start"

    async def _start_cold(self) -> None:
        fleet = self.fleet
        rng = self.rng
        redis = fleet.lease_store
        backup = redis.backup()
        leader = self.pick_leader()
        stale = rng.choice([other for other in fleet.synchronizers if other is not leader])
        keeps_running = rng.random() < 0.35
        if keeps_running:
            for other in (redis, *fleet.synchronizers):
                fleet.cut(stale, other, _FOREVER_S)
        else:
            self._stop(stale)
        target = fleet.oracle.num_rounds_published + rng.choice((0, 1, 2, 6))
        await poll(lambda: fleet.oracle.num_rounds_published >= target)

        redis.kill()
        memory = rng.choice(("empty", "old", "old", "intact"))
        fleet.counts[f"cold_start_{memory}"] += 1
        if memory != "intact":
            redis.fall_back(backup if memory == "old" else None)
        if rng.random() < 0.2:
            redis.start()
            await asyncio.sleep(rng.uniform(0.0, fleet.settings.lease_timeout_s / 2))
        starts: list[Callable[[], None]] = [redis.start, fleet.network.heal]
        for synchronizer in fleet.synchronizers:
            if not (synchronizer is stale and keeps_running):
                self._stop(synchronizer)
            starts += [process.start for process in (synchronizer, *synchronizer.shards)]
        if rng.random() < 0.5:
            for learner in fleet.learners:
                learner.kill()
                starts.append(learner.start)
        if rng.random() < 0.3:
            self.arm(rng.choice(POINTS), 1)
        for start in rng.sample(starts, len(starts)):
            start()
            await asyncio.sleep(rng.choice((0, 0.3, 1, 3)) * fleet.settings.lease_timeout_s)
        self.disarm()

    def _stop(self, synchronizer: SimulatedSynchronizer) -> None:
        machines: tuple[Machine, ...] = (synchronizer, *synchronizer.shards)
        for machine in machines:
            machine.kill()
            if self.rng.random() < 0.5:
                machine.cut_power()
