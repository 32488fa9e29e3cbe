"""Synchronizer nodes without ports that share one lease store."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from pathlib import Path

from decoupled_diloco.settings import RunSettings
from synchronizer_server.election.leadership import Candidate, Leadership
from synchronizer_server.http.history import History
from synchronizer_server.membership import MemoryLease, MemoryLeaseServer, MemoryMembership
from synchronizer_server.node.assembly import Resources
from synchronizer_server.node.election_setup import Election
from synchronizer_server.node.node import Node
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.memory import MemoryStore
from synchronizer_server.tape.recording import TapeOptions
from tests.support.synchronizer.fake_learner import make_settings
from tests.support.synchronizer.inline_runner import InlineRunner

KEY = b"a key of sixteen bytes"
UNUSED_ADDRESS = "127.0.0.1:9"


class Process:
    """One synchronizer process without ports."""

    def __init__(
        self, path: Path, server: MemoryLeaseServer, lease: MemoryLease, store: MemoryStore,
        run: RunSettings | None = None, *, tape: TapeOptions | None = None,
    ) -> None:  # fmt: skip
        run = run or make_settings(lease_timeout_s=0.4, replication="one")
        self.identity = StoreIdentity(path)
        self.history = History()
        runner = InlineRunner()
        candidate = Candidate(
            run_id=run.run_id, leader_id=path.name, store_id=self.identity.store_id,
            address=UNUSED_ADDRESS, key=KEY, timeout_s=run.lease_timeout_s, num_peers=1,
        )  # fmt: skip
        self.leadership = Leadership(
            candidate, lease_store=lease, ask_peers=self.ask_peers, clock=time.monotonic,
            forced_term=self.identity.forced_term, persist_promotion=self.persist_promotion,
        )  # fmt: skip
        self.election = Election(
            leadership=self.leadership, lease_store=lease, identity=self.identity,
            address=UNUSED_ADDRESS, peers=(UNUSED_ADDRESS,), runner=runner, key=KEY,
        )  # fmt: skip
        resources = Resources(
            store=store, membership=MemoryMembership(server=server), tensors_runner=runner,
            store_runner=runner, clock=time.monotonic, on_event=self.history.record, tape=tape,
        )  # fmt: skip
        self.board = Switchboard()
        self.node = Node(
            run, ServerSettings(store=path, drain_s=0.1), resources, self.board, self.election
        )
        self.stopping = asyncio.Event()

    async def ask_peers(self) -> tuple[()]:
        return ()

    async def persist_promotion(self, term: int) -> None:
        self.identity.set_forced_term(term)

    async def run(self) -> None:
        async def serve() -> None:
            """No ports are opened."""

        await self.node.run(self.stopping, serve)

    @property
    def leads(self) -> bool:
        return self.board.synchronizer is not None

    @property
    def waits(self) -> tuple[str, str]:
        (wait,) = self.board.follower_status().waits
        return wait.reason, wait.detail


class LeaseStoreFixture:
    """An in-memory lease store and the synchronizer nodes that use it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.server = MemoryLeaseServer()
        self.tasks: list[asyncio.Task[None]] = []
        self.processes: list[Process] = []

    def process(self, name: str, *, lease: type[MemoryLease] = MemoryLease,
                store: MemoryStore | None = None,
                run: RunSettings | None = None) -> tuple[Process, MemoryLease]:  # fmt: skip
        lease_store = lease(self.server)
        made = Process(self.path / name, self.server, lease_store, store or MemoryStore(), run)
        self.processes.append(made)
        return made, lease_store

    def start(self, process: Process) -> None:
        self.tasks.append(asyncio.ensure_future(process.run()))

    def names(self, *processes: Process) -> None:
        self.server.term, self.server.in_sync_revision = 4, 17
        self.server.in_sync = frozenset(x.identity.store_id for x in processes)


@contextlib.asynccontextmanager
async def running_nodes(path: Path) -> AsyncIterator[LeaseStoreFixture]:
    """Yields a lease store, and stops all its nodes when the block ends."""
    made = LeaseStoreFixture(path)
    try:
        yield made
    finally:
        for process in made.processes:
            process.stopping.set()
        for task in made.tasks:
            with contextlib.suppress(asyncio.CancelledError):
                async with asyncio.timeout(30):
                    await task
