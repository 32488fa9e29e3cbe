"""Builds the fleet of a case, and gives it its faults."""

import itertools
import math
import random
from collections.abc import Mapping, Sequence
from typing import Final

from decoupled_diloco.settings import RunSettings
from learner_client.transport import run_info
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.runtime import Runtime
from synchronizer_server.core.health.verdict import describe_hang
from synchronizer_server.leader.status import leader_write_limit_s
from synchronizer_server.stats.timings import INTERVAL_S
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.lasting.cases import Case, Fault, Harm, Party
from tests.simulation.harness.learner import SimulatedLearner, _Transport
from tests.simulation.harness.loop import Process
from tests.simulation.harness.machine import Machine

STEP_S: Final = 1.0
"""The duration of an inner step, and so of a round in a healthy fleet."""

_FOREVER_S: Final = 1e9
_SLOW_LATENCY_S: Final = 0.3
_SLOW_FRAGMENT_S: Final = 2 * STEP_S
"""How long a slow link takes for an average fragment in int4."""
_SLOW_DISK_S: Final = STEP_S
"""How long a slow disk takes for each job."""
_PACKET_LOSS: Final = 0.3
_CRASH_S: Final = (4.0, 1.0)
"""The seconds for which a crashing process is down, and then runs."""
_STOPS: Final = {Harm.SLOW: (0.45, 0.05), Harm.STALLING: (4.0, 2.0)}
"""The seconds for which a process stands still, and then runs. A slow one is short of CPU quota."""

Cast = Mapping[Party, Sequence[Process]]
"""The processes of each party."""


def new_fleet(case: Case, rng: random.Random) -> SimulatedFleet:
    """Returns a fleet with the default recipe, the default timeouts and leased data."""
    hub = case.hub
    sites = ("", "east", "east") if hub.has_relay else ("", "")
    settings = RunSettings.from_recipe(
        run_id="simulated",
        num_learners=len(sites),
        quorum=1 if case.num_sites == 1 else len(sites),
        data_mode="leases",
    )
    fleet = SimulatedFleet(settings, 1 + hub.has_standby, rng, 2 * hub.has_shards, sites=sites)
    for learner in fleet.learners:
        learner.step_s = STEP_S
        learner.is_hostile = False
        learner.knows_shards = True
    return fleet


def cast_of(fleet: SimulatedFleet) -> Cast:
    """Names the processes of a healthy fleet by their present roles."""
    leader = fleet.leader()
    assert leader is not None, "a healthy fleet has a leader"
    standbys = [x for x in fleet.synchronizers if x is not leader]
    return {
        Party.LEADER: [leader],
        Party.STANDBY: standbys,
        Party.REDIS: [fleet.lease_store],
        Party.WEST: fleet.learners[:1],
        Party.EAST: fleet.learners[1:],
        Party.LEADER_SHARD: leader.shards[:1],
        Party.OTHER_SHARD: leader.shards[1:],
        Party.STANDBY_SHARD: [x.shards[0] for x in standbys if x.shards],
        Party.RELAY: fleet.relays,
    }


def inject(fleet: SimulatedFleet, cast: Cast, fault: Fault) -> None:
    """Begins a fault, which lasts until `heal`."""
    if fault.peer is None:
        for process in cast[fault.party]:
            _harm_process(fleet, process, fault.harm)
        return
    for a, b in itertools.product(cast[fault.party], cast[fault.peer]):
        _harm_link(fleet, a, b, fault.harm)
        if fault.is_mutual:
            _harm_link(fleet, b, a, fault.harm)


def heal(fleet: SimulatedFleet) -> None:
    """Ends all faults of disks and all cuts. A connection that has timed out stays broken."""
    for link in fleet.network.links.values():
        link.silent_since = math.inf
    for process in fleet.processes:
        if isinstance(process, Machine):
            process.disk_full_until = process.disk_hangs_until = process.disk_delay_s = 0.0


def _harm_link(fleet: SimulatedFleet, sender: Process, receiver: Process, harm: Harm) -> None:
    if harm is Harm.CUT:
        fleet.environment.rpc.silence(sender.name, receiver.name)
        return
    link = fleet.network.links[sender.name, receiver.name]
    if harm is Harm.SMALL_PACKETS:
        link.drops_large = True
        return
    fragments = fleet.environment.layout.fragments
    fragment_bytes = sum(x.num_elements for x in fragments) / len(fragments) / 2
    link.bytes_per_s = fragment_bytes / _SLOW_FRAGMENT_S  # Losses shrink TCP's window too.
    if harm is Harm.LOSSY:
        link.packet_loss = _PACKET_LOSS
    else:
        link.latency_s = _SLOW_LATENCY_S


def _harm_process(fleet: SimulatedFleet, process: Process, harm: Harm) -> None:
    if harm is Harm.FROZEN:
        process.freeze(_FOREVER_S)
        for other in fleet.processes:  # It answers no ping either.
            _harm_link(fleet, process, other, Harm.CUT)
            _harm_link(fleet, other, process, Harm.CUT)
    elif harm in _STOPS:
        _stop_and_go(process, *_STOPS[harm])
    elif harm is Harm.CRASHING:
        _crash(process, *_CRASH_S)
    elif harm is Harm.STARTING:
        assert isinstance(process, SimulatedLearner), "only a site can be starting"
        _start_with_settings(process)
    elif not isinstance(process, Machine):
        fleet.lease_store.refuses_writes = True
    elif harm is Harm.DISK_FULL:
        process.disk_full_until = math.inf
    elif harm is Harm.DISK_HUNG:
        process.disk_hangs_until = math.inf
        _watch_store(process)
    else:
        process.disk_delay_s = _SLOW_DISK_S


def _watch_store(machine: Machine) -> None:
    """Stands in for a leader's `StoreWatch`, which belongs to the server that is not simulated."""
    if (engine := getattr(machine, "engine", None)) is None:
        return
    late_at = machine.scheduler.now + INTERVAL_S
    limit_s = leader_write_limit_s(engine)
    engine.store_hang = lambda: describe_hang(
        (machine.scheduler.now - late_at) * machine.disk_hangs, limit_s
    )


def _start_with_settings(learner: SimulatedLearner) -> None:
    environment = learner.environment
    train = learner.main

    async def main() -> None:
        search = LeaderSearch(
            environment.addresses,
            name="settings",
            learner_id=learner.learner_id,
            connect=lambda address: _Transport(learner, address),
            runtime=Runtime(rng=environment.rng),
        )
        await run_info._wait(search, None)
        await train()

    learner.kill()
    learner.main = main  # type: ignore[method-assign]
    learner.start()


def _crash(process: Process, down_s: float, up_s: float) -> None:
    process.kill()
    process.scheduler.call_later(down_s, process.start)
    process.scheduler.call_later(down_s + up_s, _crash, process, down_s, up_s)


def _stop_and_go(process: Process, stop_s: float, go_s: float) -> None:
    process.freeze(stop_s)
    process.scheduler.call_later(stop_s + go_s, _stop_and_go, process, stop_s, go_s)
