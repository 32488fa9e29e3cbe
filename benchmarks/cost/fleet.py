"""Synchronizer and learner processes of one source tree on loopback, observed from outside."""

import json
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.cost.learner import JOIN, NEXT, READY
from benchmarks.harness.journals import read_lines
from benchmarks.harness.process import Process
from benchmarks.harness.process_set import ProcessSet
from benchmarks.harness.released import import_variables
from benchmarks.harness.synchronizer import scrape
from benchmarks.peers.fleet import ALLOCATOR_VARIABLES, OURS, run_flags, synchronizer_of
from benchmarks.peers.job import Job
from benchmarks.peers.worker import LEAST_COSINE, LEAST_COSINE_OF_FAST, least_cosine
from benchmarks.speed.stand_in import WIDTH
from decoupled_diloco.recipes import CLASSIC, FAST
from diloco_fleet.local.plan import free_ports
from diloco_fleet.local.standby import find_redis_server, write_key

_HOST: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True)
class Server:
    """A synchronizer process, with the URL of its metrics and the path of its journal."""

    process: Process
    metrics: str
    journal: Path

    def gauge(self, name: str) -> float:
        """The value of a metric without labels; 0 if it is absent."""
        return scrape(self.metrics).get((name, ()), 0.0)

    def round_times(self) -> list[float]:
        """Wall-clock times at which this process published its rounds."""
        return [x["time"] for x in read_lines(self.journal, "round")]


@dataclass(frozen=True, slots=True)
class Sync:
    """Wall time of a full sync, and the CPU time that all learners spent in it."""

    seconds: float
    learner_cpu_s: float


class Fleet(ProcessSet):
    """A leader, perhaps a standby, and learners that are ready to join. See `running`."""

    def __init__(self, stack: ExitStack, source: Path, job: Job, *, has_standby: bool) -> None:
        super().__init__(stack, variables=import_variables(source) | {"OMP_NUM_THREADS": "1"})
        self._job = replace(job, folder=str(self.folder))
        redis, *ports = free_ports(*[0] * (5 if has_standby else 3))
        addresses, pages = ([f"{_HOST}:{x}" for x in ports[i::2]] for i in range(2))
        shared = self._start_redis(redis) if has_standby else []
        servers = []
        for index, (address, page) in enumerate(zip(addresses, pages, strict=True)):
            peers = [f"--peers={x}" for x in addresses if x != address]
            servers.append(self._serve(index, page, [f"--address={address}", *peers, *shared]))
        self.learners = [self._start_learner(rank, addresses) for rank in range(job.workers)]
        self.ask(self.learners, READY)
        self.wait_until(lambda: any(x.gauge("diloco_leader") for x in servers))
        self.leader = max(servers, key=lambda x: x.gauge("diloco_leader"))
        self.standbys = [x for x in servers if x is not self.leader]

    def join(self, rank: int) -> dict[str, Any]:
        """Joins one learner; returns its answer to `JOIN`."""
        return self.ask([self.learners[rank]], JOIN)[0]

    def join_all(self) -> dict[str, Any]:
        """Joins the learners in turn and waits for the standby; returns the first answer."""
        answers = [self.join(rank) for rank in range(len(self.learners))]
        self.settle()
        return answers[0]

    def synchronise(self) -> Sync:
        """Moves every parameter, and merges every fragment once.

        Raises:
            ClickException: the learners did not move along their mean.
        """
        self.ask(self.learners, NEXT)
        before = sum(x.cpu_s() for x in self.learners)
        times = self.ask(self.learners, NEXT)
        cpu_s = sum(x.cpu_s() for x in self.learners) - before
        least = LEAST_COSINE_OF_FAST if self._job.recipe == FAST else LEAST_COSINE
        if not (cosine := least_cosine(self.ask(self.learners, NEXT))) >= least:
            raise click.ClickException(f"the fleet did not average: cosine {cosine:.3f}")
        return Sync(max(x["ended"] for x in times) - min(x["began"] for x in times), cpu_s)

    def settle(self) -> None:
        """Waits until the standby is in sync and background work, such as checkpoints, is done."""
        self.wait_for_standby()
        # A snapshot mostly waits for the disk, so its CPU time does not show it.
        self.wait_until(lambda: not self.leader.gauge("diloco_snapshot_pending"))
        self.wait_until_idle([x.process for x in (self.leader, *self.standbys)])

    def wait_for_standby(self) -> None:
        """Waits until the standby, if any, is in sync; raises ClickException if it took over."""

        def is_in_sync() -> bool:
            if any(x.gauge("diloco_leader") for x in self.standbys):
                raise click.ClickException("the standby took over from a running leader")
            return self.leader.gauge("diloco_standbys_in_sync") == len(self.standbys)

        self.wait_until(is_in_sync)

    def kill_leader(self) -> None:
        """Sends SIGKILL to the leader."""
        self.kill(self.leader.process.name)

    def _start_redis(self, port: int) -> list[str]:
        """Returns the flags that both synchronizers need."""
        program = find_redis_server(os.environ, otherwise="choose rows without a standby")
        options = ["--bind", _HOST, "--port", str(port), "--save", "", "--dir", str(self.folder)]
        self.start("redis", [program, *options])
        write_key(self.folder / "key")
        return [f"--redis=redis://{_HOST}:{port}", f"--key-file={self.folder / 'key'}"]

    def _serve(self, index: int, page: str, flags: Sequence[str]) -> Server:
        journal = self.folder / f"journal-{index}"
        command = [
            *(*synchronizer_of(self._job), "serve"),
            *(f"--store={self.folder / f'store-{index}'}", f"--journal={journal}"),
            *(f"--http-address={page}", *flags, *run_flags(self._job)),
        ]
        process = self.start(f"synchronizer-{index}", command)
        return Server(process, f"http://{page}/metrics", journal)

    def _start_learner(self, rank: int, addresses: Sequence[str]) -> Process:
        job = json.dumps(asdict(replace(self._job, rank=rank)))
        command = [sys.executable, "-m", "benchmarks.cost.learner", job, *addresses]
        return self.start(str(rank), command, **ALLOCATOR_VARIABLES)


@contextmanager
def running(
    source: Path,
    millions: float,
    codec: str,
    learners: int,
    *,
    recipe: str = CLASSIC,
    has_standby: bool = False,
    width: int = WIDTH,
) -> Iterator[Fleet]:
    """Starts a fleet from a source tree. On exit, kills its processes and removes its stores."""
    job = Job(
        system=OURS,
        millions=millions,
        workers=learners,
        width=width,
        recipe=recipe,
        codec=codec,
        heartbeat_timeout_s=60,
    )
    with ExitStack() as stack:
        yield Fleet(stack, source, job, has_standby=has_standby)
