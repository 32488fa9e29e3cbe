"""The processes of one system, on a network of their own."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.process import (
    DILOCO,
    SYNCHRONIZER,
    Process,
)
from benchmarks.harness.process_set import ProcessSet
from benchmarks.peers.environments import is_installed
from benchmarks.peers.job import (
    OUTER_LEARNING_RATE,
    OUTER_MOMENTUM,
    PORT,
    Job,
)
from benchmarks.peers.network import HUB, Network, TwoSites, address_of, refusal
from decoupled_diloco.recipes import CLASSIC, FAST, RECIPES
from diloco_fleet.replay.stats import stats_of
from synchronizer_server.tape.reader import Tape

OURS: Final = "ours"
ALLOCATOR_VARIABLES: Final = {
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    "MALLOC_TOP_PAD_": str(64 << 20),
}
"""The effect of `tune_allocator`, for programs that do not call it."""
_ENVIRONMENT: Final = {"OMP_NUM_THREADS": "1", "no_proxy": f"*,{HUB}/24", **ALLOCATOR_VARIABLES}
_SHARD_PORT: Final = PORT + 2
_FAR_SITE: Final = "second"

write_option = click.option(
    "--write/--no-write", default=True, help="Renew results and document, or only print."
)


def is_possible(name: str, environments: Path, peers: Iterable[str]) -> bool:
    """Whether a benchmark can run; prints all that it lacks."""
    lacks = [
        f"{peer} is not in {environments} as pinned; run `make peers`"
        for peer in peers
        if not is_installed(environments, peer)
    ]
    if why := refusal():
        lacks.append(f"no network namespaces with shaped links: {why}")
    for lack in lacks:
        print(f"bench-{name} is skipped: {lack}")
    return not lacks


def synchronizer_flags(job: Job) -> list[str]:
    """All flags of the synchronizer on the hub."""
    store = Path(job.folder, "store")
    shards = f"--shard-addresses={','.join(_shard_addresses(job))}"
    return [
        "--insecure",
        f"--address={job.hub}:{PORT}",
        f"--store={store}",
        shards,
        *run_flags(job),
    ]


def _shard_addresses(job: Job) -> list[str]:
    count = job.workers if job.has_site_shards and job.system == OURS else 0
    return [f"{address_of(1 + rank)}:{_SHARD_PORT}" for rank in range(count)]


def relay_flags(address: str) -> list[str]:
    """All flags of the second site's relay, which listens at this IP address."""
    hub = f"--synchronizer={HUB}:{PORT}"
    return ["--insecure", f"--site={_FAR_SITE}", f"--address={address}:{PORT}", hub]


def run_flags(job: Job) -> list[str]:
    """The run's settings that differ from the defaults or must equal the peers' settings."""
    settings: dict[str, object] = {
        "num-learners": job.workers,
        "quorum": job.workers,
        "data-mode": "shards",
        "codec-up": job.codec,
        "codec-down": job.codec,
        "heartbeat-timeout-s": job.heartbeat_timeout_s,
        # Rounds are not paced, and no learner is dropped when the link changes.
        "sync-interval": 1,
        "push-floor-s": 60,
        # By default, so short an interval would also make the fragments few and large.
        # With a shard at each site, each round has a fixed cost in nine processes on one machine.
        "num-fragments": RECIPES[FAST if job.has_site_shards else job.recipe]["num_fragments"],
    }
    flags = [f"--recipe={job.recipe}", *(f"--{name}={value}" for name, value in settings.items())]
    if job.recipe != CLASSIC:
        return flags
    rates = f"--outer-learning-rate={OUTER_LEARNING_RATE}", f"--outer-momentum={OUTER_MOMENTUM}"
    return ["--error-feedback", *rates, *flags]


def synchronizer_of(job: Job) -> tuple[str, ...]:
    """Returns the program of a leader that does all the work of the job's recipe at any pace."""
    if job.recipe == FAST:
        return sys.executable, "-m", "benchmarks.harness.always_flattening"
    return SYNCHRONIZER


class Fleet(ProcessSet):
    """Workers, and their hub and relay if the system has them; it ends with the stack.

    Attributes:
        workers: the process of each rank.
    """

    def __init__(self, stack: ExitStack, job: Job, environments: Path) -> None:
        super().__init__(stack, variables=_ENVIRONMENT)
        self._programs = environments / job.system / "bin"
        self._python = sys.executable if job.system == OURS else str(self._programs / "python")
        shards = _shard_addresses(job)
        self.job = replace(job, hub=address_of(1) if shards else HUB, folder=str(self.folder))
        far = job.far_workers
        self.network = TwoSites(stack, job.workers, far) if far else Network(stack, job.workers)
        self._hubs = [self._start_shard(*x) for x in enumerate(shards)]
        if command := self._hub_command():
            host = self.network.workers[0] if shards else self.network.hub
            self._hubs.append(self.start("hub", [*host.enter, *command]))
        if job.system == OURS and isinstance(self.network, TwoSites):
            flags = relay_flags(self.network.relay_address)
            bound = [*self.network.relay.enter, *DILOCO, "relay", *flags]
            self._hubs.append(self.start("relay", bound))
        self.workers = [self._start_worker(rank) for rank in range(job.workers)]

    def settle(self) -> None:
        """Waits for the hub's background work, which would slow down the next measurement."""
        self.wait_until_idle(self._hubs)

    def rounds(self) -> str:
        """Participation and measured H, from the tape of our synchronizer."""
        stats = stats_of(Tape(self.folder / "store"))
        planned = stats.contributions.total() / (stats.num_rounds * self.job.workers)
        return (
            f"participation {stats.participation:.3g} of the live learners and {planned:.3g} of "
            f"all, measured H {stats.measured_h or float('nan'):.3g}"
        )

    def _hub_command(self) -> list[str]:
        job = self.job
        if job.system == OURS:
            return [*SYNCHRONIZER, "serve", *synchronizer_flags(job)]
        if job.system == "torchft":
            return [
                str(self._programs / "torchft_lighthouse"),
                *(f"--bind={HUB}:{PORT}", f"--min_replicas={job.workers}", "--join_timeout_ms=100"),
                f"--heartbeat_timeout_ms={1000 * job.heartbeat_timeout_s:.0f}",
            ]
        return []

    def _start_shard(self, rank: int, address: str) -> Process:
        name = f"shard-{rank}"
        flags = "--insecure", f"--address={address}", f"--store={self.folder / name}"
        return self.start(name, [*self.network.workers[rank].enter, *SYNCHRONIZER, "shard", *flags])

    def _start_worker(self, rank: int) -> Process:
        job = replace(self.job, rank=rank)
        command = [self._python, "-m", "benchmarks.peers.worker", json.dumps(asdict(job))]
        command = [*self.network.workers[rank].enter, *command]
        site = _FAR_SITE if rank >= job.workers - job.far_workers else None
        return self.start(str(job.rank), command, DILOCO_SITE=site)
