"""The processes of one system, on a network of their own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.peers.environments import is_installed
from benchmarks.peers.job import (
    LIMIT_S,
    OUTER_LEARNING_RATE,
    OUTER_MOMENTUM,
    PORT,
    STREAMED_FRAGMENTS,
    SYNC_INTERVAL,
    Job,
)
from benchmarks.peers.network import HUB, Network, Node, refusal
from diloco_fleet.local.launch import launch_command
from diloco_fleet.replay.stats import stats_of
from synchronizer_server.tape.reader import Tape

OURS: Final = "ours"
LOOK_S: Final = 0.05
_ROOT: Final = Path(__file__).parents[2]
_ENVIRONMENT: Final = {
    "OMP_NUM_THREADS": "1",
    # The effect of `tune_allocator`, applied to every system.
    "MALLOC_MMAP_THRESHOLD_": str(32 << 20),
    "MALLOC_TRIM_THRESHOLD_": str(1 << 30),
    "MALLOC_TOP_PAD_": str(64 << 20),
    "no_proxy": f"*,{HUB}",
}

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
    """The flags that differ from the defaults or must equal the peers' settings."""
    settings: dict[str, object] = {
        "address": f"{HUB}:{PORT}",
        "store": Path(job.folder, "store"),
        "num-learners": job.workers,
        "quorum": job.quorum,
        "codec-up": job.codec,
        "codec-down": job.codec,
        "outer-learning-rate": OUTER_LEARNING_RATE,
        "outer-momentum": OUTER_MOMENTUM,
        "heartbeat-timeout-s": job.heartbeat_timeout_s,
    }
    if job.step_s:
        settings |= {"num-fragments": STREAMED_FRAGMENTS, "sync-interval": SYNC_INTERVAL}
    else:  # rounds are not paced, and no learner is dropped when the link changes
        settings |= {"sync-interval": 1, "push-floor-s": 60}
    return ["--insecure", "--error-feedback", *(f"--{k}={v}" for k, v in settings.items())]


class Process:
    """A program on a node, with all that it starts; ``stem`` names its log and its answers."""

    def __init__(self, stack: ExitStack, node: Node, command: list[str], stem: Path) -> None:
        self._log, file = stem.with_suffix(".log"), stem.with_suffix(".jsonl")
        file.touch()
        self._file = stack.enter_context(file.open())
        self._rest = ""
        self._answers: list[dict[str, Any]] = []
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [*node.enter, *command],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=_ROOT,
                env=os.environ | _ENVIRONMENT,
                start_new_session=True,
            )
        stack.enter_context(self._process)
        stack.callback(self.kill)

    def order(self) -> None:
        """Forgets its answers, and asks for the next."""
        assert self._process.stdin is not None
        self._answers = []
        with suppress(BrokenPipeError):  # the caller notices when it reads the answer
            self._process.stdin.write(b"\n")

    def answers(self) -> list[dict[str, Any]]:
        """Those that are complete."""
        *lines, self._rest = (self._rest + self._file.read()).split("\n")
        self._answers += map(json.loads, lines)
        return self._answers

    def has_ended(self) -> bool:
        """Does not reap it, so that its number is still its own in `kill`."""
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        return os.waitid(os.P_PID, self._process.pid, flags) is not None

    def last_words(self) -> str:
        """The end of its log."""
        return f"{self._log.name}: {self._log.read_text(errors='replace')[-1500:]}"

    def kill(self) -> None:
        """SIGKILL; again is harmless."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class Fleet:
    """Workers and their hub, if the system has one; it ends with the stack.

    Attributes:
        workers: the present process of each rank.
        lives: every worker process that was started.
    """

    def __init__(self, stack: ExitStack, job: Job, environments: Path) -> None:
        self._stack = stack
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._programs = environments / job.system / "bin"
        self._python = sys.executable if job.system == OURS else str(self._programs / "python")
        self.job = replace(job, hub=HUB, folder=str(self._folder))
        self.network = Network(stack, job.workers)
        self.lives: list[Process] = []
        self._hubs: list[Process] = []
        if command := self._hub_command():
            bound = launch_command(command)
            self._hubs.append(Process(stack, self.network.hub, bound, self._folder / "hub"))
        self.workers = [self._start(rank) for rank in range(job.workers)]

    def restart(self, rank: int) -> None:
        """Kills a worker and starts it again at once, without any state."""
        self.workers[rank].kill()
        self.workers[rank] = self._start(rank)

    def ask(self) -> list[dict[str, Any]]:
        """The next answer of every worker."""
        for worker in self.workers:
            worker.order()
        self.wait(lambda: all(x.answers() for x in self.workers))
        return [x.answers()[0] for x in self.workers]

    def wait(self, is_done: Callable[[], bool]) -> None:
        """Raises ClickException where a process ends first, or the time does."""
        give_up = time.monotonic() + LIMIT_S
        while not is_done():
            self.check()
            if time.monotonic() > give_up:
                said = "\n".join(x.last_words() for x in (*self._hubs, *self.workers))
                raise click.ClickException(f"{self.job.system} hung for {LIMIT_S:g} s\n{said}")
            time.sleep(LOOK_S)

    def check(self) -> None:
        """Raises ClickException where a process has ended by itself."""
        for process in (*self._hubs, *self.workers):
            if process.has_ended():
                said = process.last_words()
                raise click.ClickException(f"a process of {self.job.system} has ended\n{said}")

    def rounds(self) -> str:
        """Participation and measured H, from the tape of our synchronizer."""
        stats = stats_of(Tape(self._folder / "store"))
        planned = stats.contributions.total() / (stats.num_rounds * self.job.workers)
        return (
            f"participation {stats.participation:.3g} of the live learners and {planned:.3g} of "
            f"all, measured H {stats.measured_h or float('nan'):.3g}"
        )

    def _hub_command(self) -> list[str]:
        job = self.job
        if job.system == OURS:
            return [
                self._python,
                "-m",
                "synchronizer_server.cli",
                "serve",
                *synchronizer_flags(job),
            ]
        if job.system == "torchft":
            return [
                str(self._programs / "torchft_lighthouse"),
                *(f"--bind={HUB}:{PORT}", f"--min_replicas={job.quorum}", "--join_timeout_ms=100"),
                f"--heartbeat_timeout_ms={1000 * job.heartbeat_timeout_s:.0f}",
            ]
        return []

    def _start(self, rank: int) -> Process:
        job = replace(self.job, rank=rank, life=len(self.lives))
        command = [self._python, "-m", "benchmarks.peers.worker", json.dumps(asdict(job))]
        node = self.network.workers[rank]
        self.lives.append(Process(self._stack, node, command, self._folder / str(job.life)))
        return self.lives[-1]
