"""A synchronizer with any number of shards, and its clients, as processes."""

import sys
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from benchmarks.harness.journals import read_lines
from benchmarks.harness.process import SYNCHRONIZER, Process
from benchmarks.harness.process_set import ProcessSet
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


class Fleet(ProcessSet):
    """Starts the servers. The stack kills all processes and removes their files.

    Args:
        stack: owns the fleet.
        places: of the leader, then of each shard that has its own process.
        flags: the run's settings.
        program: runs the servers.

    Attributes:
        address: the leader's address.
        shards: the names of the processes that hold the model.
    """

    def __init__(
        self,
        stack: ExitStack,
        places: Sequence[Place],
        flags: Sequence[str],
        program: Sequence[str] = SYNCHRONIZER,
    ) -> None:
        super().__init__(stack, variables={"OMP_NUM_THREADS": "1", "no_proxy": "*"})
        self._program = program
        self.store = self.folder / "store"
        self._journal = self.folder / "journal"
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

    def start_module(
        self, name: str, arguments: Sequence[str], prefix: Sequence[str] = ()
    ) -> Process:
        """Starts ``python -m ARGUMENTS`` behind a prefix, which may enter a namespace."""
        return self.start(name, [*prefix, sys.executable, "-m", *arguments])

    def settle(self) -> None:
        """Waits for the shards' background work, such as checkpoints."""
        self.wait_until_idle([self.processes[x] for x in self.shards])

    def rounds(self) -> list[dict[str, Any]]:
        """Returns the journal's entries of the published rounds."""
        return self.events("round")

    def events(self, *kinds: str) -> list[dict[str, Any]]:
        """Returns the journal's entries of some kinds."""
        return read_lines(self._journal, *kinds)

    def _serve(self, name: str, place: Place, arguments: Sequence[str]) -> None:
        flags = "--insecure", f"--address={place.address}"
        self.start(name, [*place.prefix, *self._program, *arguments, *flags])
