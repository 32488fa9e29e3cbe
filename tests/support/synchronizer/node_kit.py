"""Synchronizer nodes without ports that share one lease store."""

import asyncio
import contextlib
import functools
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import NoReturn

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import ChannelOpener, open_channel
from decoupled_diloco.settings import RunSettings
from synchronizer_server.core.election import NO_RECORD, Candidate, Peer, Standing
from synchronizer_server.election.leadership import Election, Leadership
from synchronizer_server.http.history import History
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.node.node import Node
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.tape.recording import TapeOptions
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.scripted.environment import virtual
from tests.support.synchronizer.fake_learner import make_settings
from tests.support.synchronizer.inline_runner import InlineRunner
from tests.support.synchronizer.store_in_memory import StoreInMemory

KEY = b"a key of sixteen bytes"
UNUSED_ADDRESS = "127.0.0.1:9"


class Process:
    """One synchronizer process without ports."""

    def __init__(
        self, path: Path, server: MemoryLeaseServer, lease: MemoryLease, store: StoreInMemory,
        run: RunSettings | None = None, *, tape: TapeOptions | None = None,
        opener: ChannelOpener = open_channel,
    ) -> None:  # fmt: skip
        run = run or make_settings(lease_timeout_s=30.0, replication="one")
        self.identity = StoreIdentity(path)
        self.history = History()
        runner = InlineRunner()
        candidate = Candidate(
            run_id=run.run_id, leader_id=path.name, store_id=self.identity.store_id,
            address=UNUSED_ADDRESS, key=KEY, timeout_s=run.lease_timeout_s,
        )  # fmt: skip
        self.leadership = Leadership(
            candidate, lease_store=lease, peers=(UNUSED_ADDRESS,), ask_peers=self.ask_peers,
            clock=server.clock,
            forced_term=self.identity.forced_term, persist_promotion=self.persist_promotion,
        )  # fmt: skip
        self.election = Election(self.leadership, self.identity, runner)
        resources = Resources(
            store=store, membership=MemoryMembership(server=server), tensors_runner=runner,
            store_runner=runner, clock=server.clock, on_event=self.history.record,
            tape_options=tape, opener=opener,
        )  # fmt: skip
        self.board = Switchboard()
        self.node = Node(
            run, ServerSettings(store=path, drain_s=0.1), resources, self.board, self.election
        )
        self.stopping = asyncio.Event()

    async def ask_peers(self) -> list[Peer]:
        """The peer answers, and has no rounds."""
        return [Peer(address=UNUSED_ADDRESS, position=NO_RECORD, standing=Standing.EMPTY)]

    async def persist_promotion(self, term: int) -> None:
        self.identity.set_forced_term(term)

    async def run(self) -> None:
        async def serve() -> None:
            """No ports are opened."""

        await self.node.run(self.stopping, serve)

    @property
    def leads(self) -> bool:
        return self.board.leading is not None

    @property
    def waits(self) -> tuple[str, str]:
        (wait,) = self.board.follower_status().waits
        return wait.reason, wait.detail


class LeaseStoreFixture:
    """An in-memory lease store and the synchronizer nodes that use it."""

    def __init__(
        self,
        path: Path,
        clock: Callable[[], float] = time.monotonic,
        opener: ChannelOpener = open_channel,
    ) -> None:
        self.path = path
        self.server = MemoryLeaseServer(clock=clock)
        self._opener = opener
        self.tasks: list[asyncio.Task[None]] = []
        self.processes: list[Process] = []

    def process(self, name: str, *, lease: type[MemoryLease] = MemoryLease,
                store: StoreInMemory | None = None,
                run: RunSettings | None = None) -> tuple[Process, MemoryLease]:  # fmt: skip
        lease_store = lease(self.server)
        store = store or StoreInMemory()
        made = Process(self.path / name, self.server, lease_store, store, run, opener=self._opener)
        self.processes.append(made)
        return made, lease_store

    def start(self, process: Process) -> None:
        self.tasks.append(asyncio.ensure_future(process.run()))

    def names(self, *processes: Process) -> None:
        """Lists their stores as in sync, as if they had followed a leader that has just died."""
        for process in processes:
            process.leadership.core._renewed_at = self.server.clock()
        self.server.term, self.server.in_sync_revision = 4, 17
        self.server.in_sync = frozenset(x.identity.store_id for x in processes)

    async def stop(self) -> None:
        """Stops all nodes, and raises their errors."""
        for process in self.processes:
            process.stopping.set()
        for task in self.tasks:
            with contextlib.suppress(asyncio.CancelledError):
                async with asyncio.timeout(30):
                    await task


@contextlib.asynccontextmanager
async def running_nodes(path: Path) -> AsyncIterator[LeaseStoreFixture]:
    """Yields a lease store, and stops all its nodes when the block ends."""
    made = LeaseStoreFixture(path)
    try:
        yield made
    finally:
        await made.stop()


def virtual_nodes(path: Path) -> LeaseStoreFixture:
    """Returns a lease store for a test with `with_virtual_leases`. Its nodes reach no other."""

    def refuse(address: str, *_: object, **__: object) -> NoReturn:
        raise DilocoError(Reason.UNAVAILABLE, f"{address} does not answer")

    return LeaseStoreFixture(path, lambda: asyncio.get_running_loop().time(), refuse)


def with_virtual_leases(test):
    """Runs a test of the fixture ``lease_store`` in virtual time, so that no renewal is late."""

    @virtual
    @functools.wraps(test)
    async def run(lease_store: LeaseStoreFixture, **others: object) -> None:
        try:
            await test(lease_store, **others)
        finally:
            await lease_store.stop()

    return run
