"""The measurements of `make bench-cost`. Each starts and ends a fleet of its own."""

import statistics
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from benchmarks.cost.counters import peak_memory, received_by_connection, written_to_disk
from benchmarks.cost.fleet import Fleet, Sync, running
from benchmarks.cost.learner import TRAIN
from benchmarks.harness.released import ROOT

LEARNERS: Final = 2
LARGE_CODEC: Final = "int4"
"""The codec of the rows that are measured with only one."""
_SYNCS_BEFORE_KILL: Final = 2
_SYNCS_PER_TURN: Final = 4


@dataclass(frozen=True, slots=True)
class Cpu:
    """CPU time in ns per parameter and sync, and the median wall time of a sync."""

    synchronizer_ns: float
    learner_ns: float
    sync_s: float


@dataclass(frozen=True, slots=True)
class Footprint:
    """Traffic in bytes per parameter and sync, and peak memory in bytes."""

    parameters: int
    leader_disk: float
    standby_disk: float
    to_standby: float
    leader_peak: int
    standby_peak: int


@dataclass(frozen=True, slots=True)
class Failover:
    """Seconds until the new leader's first round, and the duration of the leader lease."""

    since_last_round_s: float
    since_kill_s: float
    lease_s: float


class _CpuMeter:
    """Adds up the costs of a fleet's syncs, after one that warms up."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._parameters = fleet.join_all()["parameters"]
        self._syncs: list[Sync] = []
        self._cpu_s = 0.0
        fleet.synchronise()
        fleet.settle()

    def measure(self, syncs: int) -> None:
        before = self._fleet.leader.process.cpu_s()
        self._syncs += [self._fleet.synchronise() for _ in range(syncs)]
        self._fleet.settle()
        self._cpu_s += self._fleet.leader.process.cpu_s() - before

    def result(self) -> Cpu:
        work = self._parameters * len(self._syncs)
        return Cpu(
            synchronizer_ns=1e9 * self._cpu_s / work,
            learner_ns=1e9 * sum(x.learner_cpu_s for x in self._syncs) / LEARNERS / work,
            sync_s=statistics.median(x.seconds for x in self._syncs),
        )


def cpu(
    released: Path | None, millions: float, codec: str, syncs: int, recipe: str
) -> tuple[Cpu, Cpu | None]:
    """Measures today's synchronizer and the released one, without standbys.

    They take turns, because the speed of a shared machine drifts within a minute.
    """
    with ExitStack() as stack:

        def start(source: Path) -> _CpuMeter:
            return _CpuMeter(
                stack.enter_context(running(source, millions, codec, LEARNERS, recipe=recipe))
            )

        today = start(ROOT)
        old = start(released) if released else None
        for done in range(0, syncs, _SYNCS_PER_TURN):
            for meter in filter(None, (today, old)):
                meter.measure(min(_SYNCS_PER_TURN, syncs - done))
        return today.result(), old.result() if old else None


def footprint(millions: float, codec: str, syncs: int, recipe: str) -> Footprint:
    """Measures traffic over some syncs, and memory from the start through a late join."""
    with running(ROOT, millions, codec, LEARNERS, recipe=recipe, has_standby=True) as fleet:
        parameters = fleet.join_all()["parameters"]
        pids = leader, standby = fleet.leader.process.pid, fleet.standbys[0].process.pid
        fleet.synchronise()
        fleet.settle()
        disk_before = [written_to_disk(x) for x in pids]
        received = received_by_connection(standby)
        received_before = sum(received.values())
        for _ in range(syncs):
            fleet.synchronise()
            received |= received_by_connection(standby)  # keeps the counts of closed connections
        fleet.settle()
        received |= received_by_connection(standby)
        disk = [written_to_disk(x) - before for x, before in zip(pids, disk_before, strict=True)]
        if not all(disk):
            raise click.ClickException("no write reached a disk; set TMPDIR to a folder on one")
        fleet.join(LEARNERS - 1)
        work = parameters * syncs
        return Footprint(
            parameters=parameters,
            leader_disk=disk[0] / work,
            standby_disk=disk[1] / work,
            to_standby=(sum(received.values()) - received_before) / work,
            leader_peak=peak_memory(leader),
            standby_peak=peak_memory(standby),
        )


def first_join_s(source: Path, millions: float, recipe: str) -> float:
    """Seconds from entering `Learner` on an empty synchronizer until it may train."""
    with running(source, millions, LARGE_CODEC, 1, recipe=recipe) as fleet:
        return float(fleet.join(0)["seconds"])


def failover(millions: float, learners: int, recipe: str) -> Failover:
    """Kills the leader of a training fleet whose standby is in sync."""
    with running(ROOT, millions, LARGE_CODEC, learners, recipe=recipe, has_standby=True) as fleet:
        joined = fleet.join_all()
        old = fleet.leader
        new = fleet.standbys[0]
        for learner in fleet.learners:
            learner.order(TRAIN)
        rounds = _SYNCS_BEFORE_KILL * joined["fragments"]
        fleet.wait_until(lambda: len(old.round_times()) + len(new.round_times()) >= rounds)
        fleet.wait_for_standby()
        killed_at = time.time()
        fleet.kill_leader()
        fleet.wait_until(lambda: bool(new.round_times()))
        resumed_at = new.round_times()[0]
        return Failover(
            since_last_round_s=resumed_at - old.round_times()[-1],
            since_kill_s=resumed_at - killed_at,
            lease_s=joined["lease_s"],
        )


def sync_ns(millions: float, learners: int, syncs: int, recipe: str) -> list[float]:
    """Wall time per parameter of each sync, in ns, after one that warms up."""
    with running(ROOT, millions, LARGE_CODEC, learners, recipe=recipe) as fleet:
        parameters = fleet.join_all()["parameters"]
        fleet.synchronise()
        return [1e9 * fleet.synchronise().seconds / parameters for _ in range(syncs)]
