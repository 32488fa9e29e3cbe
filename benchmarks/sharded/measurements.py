"""The measurements of `make bench-sharding`."""

import json
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from typing import Final, NamedTuple

import click

from benchmarks.cost.counters import network_bytes, peak_memory, written_to_disk
from benchmarks.cost.learner import JOIN, NEXT
from benchmarks.cost.planned import Planned, planned_costs
from benchmarks.peers.fleet import OURS, run_flags, synchronizer_of
from benchmarks.peers.job import PORT, Job
from benchmarks.peers.network import Network, address_of
from benchmarks.peers.worker import LEAST_COSINE_OF_FAST, least_cosine
from benchmarks.sharded.fleet import LEADER, Fleet, Place, num_servers, on_loopback
from benchmarks.sharded.llama import num_parameters, tensors_of
from decoupled_diloco.recipes import FAST
from decoupled_diloco.settings import RunSettings

LEARNERS: Final = 2
MBIT: Final = 100
WARM_UPS: Final = RunSettings().retained_updates
"""Unmeasured syncs of a light fleet. Until then, each retained update touches new memory,
and the first three spare the matrices that may be a vocabulary's."""
_IDLE_S: Final = 2.0


class Case(NamedTuple):
    """A fleet. See `tensors_of` for its ``model``."""

    num_shards: int
    model: str
    num_fragments: int = RunSettings.from_recipe(FAST).num_fragments
    num_learners: int = LEARNERS
    recipe: str = FAST

    @property
    def size(self) -> int:
        """The parameters of its model."""
        return num_parameters(tensors_of(self.model))

    def job(self) -> Job:
        """Returns the description of its learners."""
        return Job(
            system=OURS,
            millions=self.size / 1e6,
            workers=self.num_learners,
            recipe=self.recipe,
            heartbeat_timeout_s=60,
        )

    def start(self, stack: ExitStack, places: Sequence[Place]) -> Fleet:
        """Starts its servers."""
        flags = [*run_flags(self.job()), f"--num-fragments={self.num_fragments}"]
        # A run's first snapshot would fall into the few measured syncs, and dominate their costs.
        flags.append("--snapshot-every=0")
        return Fleet(stack, places, flags, synchronizer_of(self.job()))

    def planned(self) -> Planned:
        """Returns what `diloco plan` computes for it."""
        run = RunSettings.from_recipe(
            self.recipe, num_learners=self.num_learners, num_fragments=self.num_fragments
        )
        width = tensors_of(self.model)[0].shape[-1]
        return planned_costs(run, self.size, width, self.num_shards)


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """The costs of one fleet. A shard's are the highest among the shards, figure by figure.

    Attributes:
        cpu_s: CPU time in each full sync.
        total_cpu_s: the same for the leader and all shards together.
        leader_ms: the leader's CPU time per round, in each full sync.
        leader_work_ms: the same without the CPU time of an idle leader over as many seconds.
        peak_bytes: peak resident memory.
        leader_peak_bytes: the same for the leader.
        network_bytes: TCP payload received and sent, per full sync.
        disk_bytes: written per full sync.
        digests: the digest of the published copy after each round.
    """

    cpu_s: list[float]
    total_cpu_s: list[float]
    leader_ms: list[float]
    leader_work_ms: list[float]
    peak_bytes: int
    leader_peak_bytes: int
    network_bytes: float
    disk_bytes: float
    digests: list[str]


class LightFleet:
    """A fleet on loopback whose light clients have joined and warmed it up."""

    def __init__(self, stack: ExitStack, case: Case) -> None:
        self._num_fragments = case.num_fragments
        self._fleet = fleet = case.start(stack, on_loopback(num_servers(case.num_shards)))
        arguments = [fleet.answers_of("clients"), fleet.address, case.model, str(case.num_learners)]
        self._clients = fleet.start_module(
            "clients", ["benchmarks.sharded.light_clients", *arguments]
        )
        self._global_step = 0
        self._cpu_s: defaultdict[str, list[float]] = defaultdict(list)
        self._seconds: list[float] = []
        fleet.ask([self._clients], JOIN)
        for _ in range(WARM_UPS):
            self._merge_every_fragment()
        self._before = {x: self._by_shard(x) for x in (network_bytes, written_to_disk)}

    def synchronise(self) -> None:
        """Measures one full sync, with the background work that it causes."""
        before = self._fleet.cpu_s()
        began = time.monotonic()
        self._merge_every_fragment()
        self._seconds.append(time.monotonic() - began)
        for name, cpu_s in self._fleet.cpu_s().items():
            self._cpu_s[name].append(cpu_s - before[name])

    def costs(self) -> Costs:
        """Returns the costs of the measured syncs."""
        fleet = self._fleet
        leader = self._cpu_s[LEADER]

        def per_sync(counter: Callable[[int], int]) -> float:
            pairs = zip(self._before[counter], self._by_shard(counter), strict=True)
            return max(after - before for before, after in pairs) / len(leader)

        if not per_sync(written_to_disk):
            raise click.ClickException("no write reached a disk; set TMPDIR to a folder on one")
        servers = (self._cpu_s[x] for x in {LEADER, *fleet.shards})
        idle = self._idle_cores()
        work = (cpu_s - idle * x for cpu_s, x in zip(leader, self._seconds, strict=True))
        return Costs(
            cpu_s=max((self._cpu_s[x] for x in fleet.shards), key=sum),
            total_cpu_s=[sum(x) for x in zip(*servers, strict=True)],
            leader_ms=[1e3 * x / self._num_fragments for x in leader],
            leader_work_ms=[1e3 * x / self._num_fragments for x in work],
            peak_bytes=max(self._by_shard(peak_memory)),
            leader_peak_bytes=peak_memory(fleet.processes[LEADER].pid),
            network_bytes=per_sync(network_bytes),
            disk_bytes=per_sync(written_to_disk),
            digests=[x["digest"] for x in fleet.rounds()],
        )

    def _idle_cores(self) -> float:
        """Returns the share of a core that the leader spends on heartbeats and timers."""
        before = self._fleet.cpu_s()[LEADER]
        time.sleep(_IDLE_S)
        return (self._fleet.cpu_s()[LEADER] - before) / _IDLE_S

    def _merge_every_fragment(self) -> None:
        self._global_step += self._num_fragments
        self._fleet.ask([self._clients], f"{self._num_fragments} {self._global_step}")
        self._fleet.settle()

    def _by_shard(self, counter: Callable[[int], int]) -> list[int]:
        return [counter(self._fleet.processes[x].pid) for x in self._fleet.shards]


def costs(cases: Sequence[Case], syncs: int) -> list[Costs]:
    """Measures fleets in turns, because the speed of a shared machine drifts within a minute."""
    with ExitStack() as stack:
        fleets = [LightFleet(stack, case) for case in cases]
        for _ in range(syncs):
            for fleet in fleets:
                fleet.synchronise()
        return [fleet.costs() for fleet in fleets]


class ShapedFleet:
    """Real learners on unlimited links, and servers that each have a link of `MBIT` Mbit/s.

    The links are limited only after the learners have joined and taken one full sync.
    """

    def __init__(self, stack: ExitStack, case: Case) -> None:
        count = num_servers(case.num_shards)
        network = Network(stack, count + LEARNERS - 1)
        hosts = [network.hub, *network.workers]
        places = [Place(f"{address_of(i)}:{PORT}", x.enter) for i, x in enumerate(hosts[:count])]
        self._fleet = fleet = case.start(stack, places)
        self._learners = []
        for rank, host in enumerate(hosts[count:]):
            job = replace(case.job(), rank=rank, folder=str(fleet.folder))
            arguments = ["benchmarks.cost.learner", json.dumps(asdict(job)), fleet.address]
            self._learners.append(fleet.start_module(str(rank), arguments, host.enter))
        for learner in self._learners:
            fleet.ask([learner], JOIN)
        self.synchronise()
        network.shape(MBIT, count)

    def synchronise(self) -> float:
        """Returns the seconds of a full sync. Raises ClickException unless it averaged."""
        _, times, probes = (self._fleet.ask(self._learners, NEXT) for _ in range(3))
        if not (cosine := least_cosine(probes)) >= LEAST_COSINE_OF_FAST:
            raise click.ClickException(f"the fleet did not average: cosine {cosine:.3f}")
        self._fleet.settle()
        return float(max(x["ended"] for x in times) - min(x["began"] for x in times))


def shaped_seconds(case: Case, syncs: int) -> list[float]:
    """Returns the seconds of each full sync over limited links."""
    with ExitStack() as stack:
        fleet = ShapedFleet(stack, case)
        return [fleet.synchronise() for _ in range(syncs)]
