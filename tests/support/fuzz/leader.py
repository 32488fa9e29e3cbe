"""The synchronizer under test, in this process or in a separate one."""

import asyncio
import contextlib
import ctypes
import gc
import inspect
import logging
import multiprocessing
import os
import signal
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final, cast

import grpc.aio

from benchmarks.harness.polling import until
from decoupled_diloco.kernels import this_platform
from decoupled_diloco.rpc.channel import add_port, server_options
from decoupled_diloco.security.authority import make_missing_authority
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import (
    admin_pb2_grpc,
    replication_pb2_grpc,
    synchronizer_pb2_grpc,
    types_pb2,
)
from decoupled_diloco.v1.probe_pb2_grpc import add_ProbeServiceServicer_to_server
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.core.rounds import RoundState
from synchronizer_server.core.state import CoreState
from synchronizer_server.leader.engine import Engine
from synchronizer_server.rpc.guard import Guard, identify_by
from synchronizer_server.rpc.limits import PeerLimits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.authority import AuthorityService
from synchronizer_server.service.probe import ProbeService
from synchronizer_server.service.switchboard import (
    ReplicationService,
    add_misdirected,
)
from synchronizer_server.service.synchronizer import SynchronizerService
from synchronizer_server.settings import ServerSettings
from synchronizer_server.tape.recording import TapeOptions
from tests.simulation.harness.memory_lease import MemoryLease, MemoryLeaseServer
from tests.support.synchronizer.node_kit import Process
from tests.support.synchronizer.store_in_memory import StoreInMemory

HONEST = ("honest-0", "honest-1", "honest-2")
"""Their ids are in no message but their own."""

TlsFiles = tuple[Path | None, Path | None, Path | None]
"""Certificate, key and authority."""

LISTENS = "127.0.0.1:0"
_TERM = 4
_COMMITTING = (RoundState.MERGING, RoundState.MERGED, RoundState.PERSISTING)
_PATIENCE_S = 30.0
_ANSWER_S = 180.0
"""For a process to answer; the first time it has to import torch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ProtectedState:
    """The state that unauthorized calls must not change.

    Attributes:
        term: of leadership.
        leader: holder of the lease, by claim.
        committed: the last global step.
        versions: of every fragment.
        quorum: K.
        honest: the honest learners: incarnation, shard, steps, tokens reported and merged.
        ids: every learner id that is known.
    """

    term: int
    leader: str
    committed: int
    versions: tuple[Version, ...]
    quorum: int
    honest: tuple[tuple[object, ...], ...]
    ids: frozenset[str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """A synchronizer at one moment.

    Attributes:
        protected: the state that unauthorized calls must not change.
        claim: of its leadership.
        seeded: whether the run has its first parameters.
        live: ids of the live learners.
        holders: the learner that holds each data shard. A drained one holds none.
        steps: the last reported local step of each learner.
        is_committing: whether the oldest round in flight needs no learner any more.
        pulling: the learners that each round waits for, by global step.
        pushes: global step of each push that is kept.
        held: resources held for callers, by kind.
        failure: its fatal error and any logged errors; empty if there are none.
    """

    protected: ProtectedState
    claim: types_pb2.LeadershipClaim
    seeded: bool
    live: set[str]
    holders: dict[int, str]
    steps: dict[str, int]
    is_committing: bool
    pulling: dict[int, set[str]]
    pushes: list[int]
    held: dict[str, int]
    failure: str


_OF_THE_POLLER: Final = "Exception in callback PollerCompletionQueue"


class ErrorLog(logging.Handler):
    """Collects logged errors.

    It ignores those that gRPC's poller logs for closed or concurrent event loops
    (https://github.com/grpc/grpc/issues/25364).
    """

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        if _OF_THE_POLLER in record.getMessage() and (
            isinstance(error, BlockingIOError) or str(error) == "Event loop is closed"
        ):
            return
        self.lines.append(logging.Formatter().format(record))


@contextlib.contextmanager
def errors_logged() -> Iterator[ErrorLog]:
    """Collects logged errors and discards lower levels."""
    handler, root = ErrorLog(), logging.getLogger()
    before = root.handlers[:], root.level
    root.handlers[:], root.level = [handler], logging.ERROR
    try:
        yield handler
    finally:
        root.handlers[:], root.level = before


def memory_mb() -> float:
    """Returns this process's resident memory in MiB, after releasing unused memory."""
    gc.collect()
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)  # glibc keeps pages that are free
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


class Leader:
    """Leads one run after the other, in this process.

    Args:
        errors: the errors logged in this process, which callers cannot see.
    """

    def __init__(self, errors: Sequence[str] = ()) -> None:
        self._errors = errors

    @property
    def engine(self) -> Engine:
        """The engine at work."""
        assembled = self.process.node.assembled
        assert assembled is not None, "it leads"
        return assembled.engine

    async def start(self, folder: Path, settings: RunSettings, files: TlsFiles) -> tuple[str, str]:
        """Serves a new run; returns its address in plaintext, and the one with TLS."""
        self.lease_store = MemoryLeaseServer()
        lease = MemoryLease(self.lease_store)
        tape = TapeOptions(
            folder=folder / "tape", max_bytes=1 << 24, is_full=False, platform=this_platform()
        )
        self.process = Process(
            folder / "store", self.lease_store, lease, StoreInMemory(), settings, tape=tape
        )
        self.lease_store.term, self.lease_store.in_sync_revision = _TERM, 1
        self.lease_store.in_sync = frozenset({self.process.identity.store_id})
        bounds = ServerSettings().peer_bounds(settings.overlap)
        self._peer_limits = PeerLimits(bounds, time.monotonic)
        guard = Guard(identify_by(None), self._peer_limits, self.process.node.resources.refusals)
        board = self.process.board
        self._server = grpc.aio.server(options=server_options(), interceptors=(guard,))
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            SynchronizerService(board), self._server
        )
        admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminService(board), self._server)
        replication_pb2_grpc.add_ReplicationServiceServicer_to_server(
            ReplicationService(board.replication), self._server
        )
        add_misdirected(self._server, Refusals())
        probes = ProbeService(identify_by(None), self.process.node.resources.refusals)
        add_ProbeServiceServicer_to_server(probes, self._server)
        cert, key, ca = files
        security = Security(cert=cert, key=key, ca=ca)
        own = ServerSettings(store=folder / "store", authority=folder / "authority")
        make_missing_authority(folder / "authority")
        authority = AuthorityService(own, security, settings.run_id, None)
        admin_pb2_grpc.add_AuthorityServiceServicer_to_server(authority, self._server)
        port = add_port(self._server, LISTENS)
        secure_port = add_port(self._server, LISTENS, security)
        await self._server.start()
        self._running = asyncio.ensure_future(self.process.run())
        await until(lambda: self.process.leads or self._running.done())
        return f"127.0.0.1:{port}", f"127.0.0.1:{secure_port}"

    async def stop(self) -> None:
        """Ends the run."""
        self.process.stopping.set()
        with contextlib.suppress(asyncio.CancelledError):
            async with asyncio.timeout(_PATIENCE_S):
                await self._running
        await self._server.stop(0)

    def look(self) -> Look:
        """Returns the synchronizer's current state."""
        assert not self._running.done(), self._failure()
        engine, state = self.engine, self.engine.core.state
        pulling = [x for x in state.rounds if x.state is RoundState.PULLING]
        undrained = [x for x in state.roster if x.state is not LearnerState.DRAINED]
        return Look(
            protected=self._protected(),
            claim=engine.claim.to_proto(),
            seeded=state.seeded,
            live={x.learner_id for x in state.roster if x.live},
            holders={x.shard: x.learner_id for x in undrained},
            steps={x.learner_id: x.local_step for x in state.roster},
            is_committing=bool(state.rounds) and state.rounds[0].state in _COMMITTING,
            pulling={x.global_step: set(x.pending) for x in pulling},
            pushes=[x.key.global_step for x in engine.pending_pushes],
            held={
                "silent streams": len(engine.limits._silent),
                "recoveries": len(engine.recoveries._open),
                "calls of known peers": self._peer_limits._open.total(),
            },
            failure="\n".join(x for x in (self._failure(), *self._errors[:5]) if x),
        )

    def waits(self) -> list[str]:
        """Returns the waits that the synchronizer reports."""
        return [f"{x.subject}: {x.reason} {x.detail}" for x in self.process.board.status().waits]

    def memory_mb(self) -> float:
        """Resident memory of its process, MiB."""
        return memory_mb()

    def _failure(self) -> str:
        if self._running.done():
            error = None if self._running.cancelled() else self._running.exception()
            return f"the synchronizer ended: {error!r}"
        failed = self.engine.failure
        return "" if failed is None else f"the engine failed: {failed!r}"

    def _protected(self) -> ProtectedState:
        state = self.engine.core.state
        held = self.lease_store.held()
        return ProtectedState(
            term=state.term,
            leader="" if held is None else f"{held.claim.term} {held.claim.leader_id}",
            committed=state.committed,
            versions=tuple(self.engine.updates.versions()),
            quorum=state.quorum,
            honest=tuple(_known(state, x) for x in HONEST),
            ids=frozenset(x.learner_id for x in state.roster),
        )


def _known(state: CoreState, learner_id: str) -> tuple[object, ...]:
    learner = state.roster.find(learner_id)
    if learner is None:
        return ()
    own = state.account.of(learner_id)
    return (
        learner.learner_id, learner.incarnation, learner.shard, learner.local_step,
        own.trained, own.merged, str(learner.state), learner.drain,
    )  # fmt: skip


class LeaderApart:
    """A `Leader` in a process of its own, until `close`.

    Every method raises AssertionError where that process has ended, or hangs.
    """

    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self._pipe, other = context.Pipe()
        self._process = context.Process(target=_run, args=(other,), daemon=True)
        self._process.start()
        other.close()

    async def start(self, folder: Path, settings: RunSettings, files: TlsFiles) -> tuple[str, str]:
        """See `Leader.start`."""
        return cast("tuple[str, str]", self._ask("start", folder, settings, files))

    async def stop(self) -> None:
        """See `Leader.stop`."""
        if self._process.is_alive():
            self._ask("stop")

    def look(self) -> Look:
        """See `Leader.look`."""
        return cast("Look", self._ask("look"))

    def waits(self) -> list[str]:
        """See `Leader.waits`."""
        return cast("list[str]", self._ask("waits"))

    def memory_mb(self) -> float:
        """See `Leader.memory_mb`."""
        return cast("float", self._ask("memory_mb"))

    def close(self) -> None:
        """Ends the process."""
        self._process.kill()
        self._process.join()
        self._pipe.close()

    def _ask(self, method: str, *arguments: object) -> object:
        with contextlib.suppress(EOFError, OSError):
            self._pipe.send((method, arguments))
            if self._pipe.poll(_ANSWER_S):
                return self._pipe.recv()
        self.close()
        raise AssertionError(f"the synchronizer's process does not answer {method}; see stderr")


AnyLeader = Leader | LeaderApart


def _run(pipe: Connection) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.freeze()  # as the real one: collections need not walk through torch's modules
    with errors_logged() as log, contextlib.suppress(EOFError, ConnectionError):
        asyncio.run(_answer(pipe, Leader(log.lines)))


async def _answer(pipe: Connection, leader: Leader) -> None:
    """Serves method calls from the parent process; raises EOFError once the parent is gone."""
    asked = asyncio.Event()
    asyncio.get_running_loop().add_reader(pipe, asked.set)
    while await asked.wait():
        asked.clear()
        if pipe.poll():
            method, arguments = pipe.recv()
            answer = getattr(leader, method)(*arguments)
            pipe.send(await answer if inspect.isawaitable(answer) else answer)
