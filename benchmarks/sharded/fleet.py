"""A synchronizer with any number of shards, and its clients, as processes."""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.process import Process, ask, wait_for, wait_until_idle
from diloco_fleet.local.plan import free_ports

LEADER: Final = "leader"


class Place(NamedTuple):
    """Where a server runs: its ``host:port``, and a prefix for its command."""

    address: str
    prefix: Sequence[str] = ()


def on_loopback(count: int) -> list[Place]:
    """Returns places on free ports."""
    return [Place(f"127.0.0.1:{port}") for port in free_ports(*[0] * count)]


def num_servers(num_shards: int) -> int:
    """Returns the processes of a synchronizer. A single shard lies in the leader's."""
    return 1 if num_shards == 1 else 1 + num_shards


class Fleet:
    """Starts the servers. The stack kills all processes and removes their files.

    Args:
        stack: owns the fleet.
        places: of the leader, then of each shard that has its own process.
        flags: the run's settings.

    Attributes:
        address: the leader's address.
        folder: holds the store, the logs and the clients' answers.
        processes: the running processes by name.
        shards: the names of the processes that hold the model.
    """

    def __init__(self, stack: ExitStack, places: Sequence[Place], flags: Sequence[str]) -> None:
        self._stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sharded-")))
        self.store, self._journal = self.folder / "store", self.folder / "journal"
        self.processes: dict[str, Process] = {}
        self.start_servers(places, flags)

    def start_servers(self, places: Sequence[Place], flags: Sequence[str]) -> None:
        """Starts the leader and its shards on `store`. Earlier ones must have been killed."""
        leader, *shards = places
        self.address = leader.address
        self._places = {f"shard-{number}": place for number, place in enumerate(shards)}
        self.shards = list(self._places) or [LEADER]
        for name in self._places:
            self.start_shard(name)
        addresses = f"--shard-addresses={','.join(x.address for x in shards)}"
        files = f"--store={self.store}", f"--journal={self._journal}"
        self._serve(LEADER, leader, ["serve", addresses, *files, *flags])

    def start_shard(self, name: str) -> None:
        """Starts a shard, on the store that it had before if it was killed."""
        self._serve(name, self._places[name], ["shard", f"--store={self.store / 'shards' / name}"])

    def start(self, name: str, arguments: Sequence[str], prefix: Sequence[str] = ()) -> Process:
        """Starts ``python -m ARGUMENTS``, which may answer in the file `answers_of` its name."""
        command = [*prefix, sys.executable, "-m", *arguments]
        variables = {"OMP_NUM_THREADS": "1", "no_proxy": "*"}
        self.processes[name] = Process(self._stack, command, self.folder / name, variables)
        return self.processes[name]

    def answers_of(self, name: str) -> str:
        """Returns the path of the file in which a process answers."""
        return str(self.folder / f"{name}.jsonl")

    def kill(self, name: str) -> None:
        """Sends SIGKILL to a process."""
        self.processes.pop(name).kill()

    def ask(self, clients: Sequence[Process], order: str) -> list[dict[str, Any]]:
        """Sends an order to clients, and returns their answers."""
        return ask(clients, list(self.processes.values()), order)

    def wait(self, is_done: Callable[[], bool]) -> None:
        """Polls a condition; raises ClickException if a process ends or time runs out."""
        wait_for(is_done, list(self.processes.values()))

    def settle(self) -> None:
        """Waits for the shards' background work, such as checkpoints."""
        wait_until_idle([self.processes[x] for x in self.shards])

    def cpu_s(self) -> dict[str, float]:
        """Returns the CPU time that each process has used."""
        return {name: process.cpu_s() for name, process in self.processes.items()}

    def rounds(self) -> list[dict[str, Any]]:
        """Returns the journal's entries of the published rounds."""
        return self.events("round")

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        """Returns the journal's entries of some kinds."""
        *lines, _unfinished = self._journal.read_text().split("\n")
        return [x for x in map(json.loads, lines) if x["kind"] in kinds]

    def _serve(self, name: str, place: Place, arguments: Sequence[str]) -> None:
        flags = "--insecure", f"--address={place.address}"
        self.start(name, ["synchronizer_server.cli", *arguments, *flags], place.prefix)
