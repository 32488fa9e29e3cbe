"""A simulated synchronizer: the shipped `Node` and services on a simulated disk and network."""

from __future__ import annotations

import asyncio
import io
import random
import weakref
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, TypeVar, cast

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog
from decoupled_diloco.v1 import admin_pb2_grpc, replication_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.simulation.environment import Environment, observe
from diloco_fleet.simulation.lease_store import LeaseStoreClient
from diloco_fleet.simulation.loop import Process, ProcessLoop, complete
from diloco_fleet.simulation.rpc import CALLER, Server
from synchronizer_server.core import effects as fx
from synchronizer_server.core import election as lease_values
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.election.leadership import Candidate, Leadership
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership import LeaseStore, Membership
from synchronizer_server.membership.memory import MemoryMembership
from synchronizer_server.membership.memory_lease import MemoryLease
from synchronizer_server.node.assembly import Resources
from synchronizer_server.node.election_setup import new_election
from synchronizer_server.node.node import Node
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.replicate import ReplicationService
from synchronizer_server.service.switchboard import Switchboard, SwitchedAdmin, SwitchedSynchronizer
from synchronizer_server.settings import ServerSettings
from synchronizer_server.store.base import NO_ENTRIES, Entries, RunDescription
from synchronizer_server.store.identity import StoreIdentity
from synchronizer_server.store.logs import Cut, Logs
from synchronizer_server.store.memory import MemoryFiles, MemoryStore

T = TypeVar("T")

_KEY: Final = b"the key of the simulated synchronizers"
_SERVER_SETTINGS: Final = ServerSettings()
_CHECKPOINT_EVERY: Final = (1, 2, 2, 3, 5)
"""Small, because a simulation merges each fragment only a few times."""


class SimulatedSynchronizer(Process):
    """One synchronizer process; its store survives it.

    Args:
        environment: its surroundings.
        address: its ``host:port``.

    Attributes:
        store: its round store.
        identity: the identity file of that store.
        disk_full_until: virtual time until which records, log entries and checkpoints fail.
        leadership: the election state of its latest run.
    """

    store: _Store
    identity: _Identity
    leadership: Leadership

    def __init__(self, environment: Environment, address: str) -> None:
        super().__init__(environment.scheduler, address.partition(":")[0])
        self.environment = environment
        self.address = address
        self.disk_full_until = 0.0
        self._node: Node | None = None
        self._num_disks = 0
        self.replace_disk()

    @property
    def engine(self) -> Engine | None:
        """The engine of the term that it serves; None if it serves none."""
        assembled = self._node.assembled if self._node is not None and self.is_alive else None
        return None if assembled is None or assembled.engine.closed else assembled.engine

    @property
    def is_leader(self) -> bool:
        """Whether it has won a term and not stepped down, even if it does not serve yet."""
        has_started = self._node is not None and self.is_alive
        return has_started and self.leadership.core.role is lease_values.Role.LEADING

    def replace_disk(self) -> None:
        """Gives the dead process an empty store with a new id."""
        assert not self.is_alive, f"{self.name} is using its disk"
        self._num_disks += 1
        self.store = _Store(self)
        self.identity = _Identity(self, f"{self.name}-store-{self._num_disks}")

    def start(self) -> None:
        """Starts a new run on the same store, unless the process is alive."""
        if not self.is_alive:
            self._node = None
            self.store.reopen()
        super().start()

    async def main(self) -> None:
        """Wires and runs a node, as `synchronizer_server.server.Server` does."""
        environment, loop = self.environment, self.loop
        settings, lease_store = environment.settings, environment.lease_store
        membership = LeaseStoreClient(lease_store, MemoryMembership, loop)
        resources = Resources(
            store=self.store,
            membership=cast("Membership", membership),
            tensors_runner=_Runner(loop, environment),
            store_runner=_Runner(loop, environment),
            clock=loop.time,
            refusals=Refusals(loop.time),
            opener=environment.rpc.open_channel,
            rng=random.Random(environment.rng.random()),
        )
        peers = [address for address in environment.addresses if address != self.address]
        election = new_election(
            Candidate(
                run_id=settings.run_id,
                leader_id=f"{self.name}-{self.num_starts}",
                store_id=self.identity.store_id,
                address=self.address,
                key=_KEY,
                timeout_s=settings.lease_timeout_s,
                num_peers=len(peers),
            ),
            lease_store=cast("LeaseStore", LeaseStoreClient(lease_store, MemoryLease, loop)),
            identity=self.identity,
            peers=peers,
            resources=resources,
            runner=_Runner(loop, environment, is_instant=True),
        )
        board = Switchboard()
        self._node = node = Node(settings, _SERVER_SETTINGS, resources, board, election)
        self.leadership = election.leadership
        observe(loop, resources.membership.grant_incarnation, self._on_incarnation_proposed)
        observe(loop, election.leadership._do, self._on_election_effects)
        assert node._promotion is not None, "an election has a promotion handler"
        observe(loop, node._promotion.on_serving, self._on_term_served)
        observe(loop, node._promotion.on_term_failed, self._on_term_failed)

        async def listen() -> None:
            server: Any = Server(loop)
            synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
                SwitchedSynchronizer(board), server
            )
            admin_pb2_grpc.add_AdminServiceServicer_to_server(SwitchedAdmin(board), server)
            replication_pb2_grpc.add_ReplicationServiceServicer_to_server(
                ReplicationService(lambda: board.replication, board.no_replication), server
            )
            environment.rpc.servers[self.name] = server

        await node.run(asyncio.Event(), listen)

    def _on_incarnation_proposed(self, _: object, learner_id: str, proposed: Incarnation) -> None:
        self.environment.oracle.on_incarnation_proposed(learner_id, CALLER.get(), proposed)

    def _on_election_effects(self, _: None, effects: list[lease_values.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, lease_values.Lead):
                self.environment.oracle.on_term_won(effect.term, self.store.highest_term())
            self.loop.point(type(effect).__name__)

    def _on_term_failed(self, _: None, term: int, error: DilocoError) -> None:
        self.environment.counts[f"cannot_lead_{error.reason}"] += 1

    def _on_term_served(self, _: None, engine: Engine) -> None:
        loop, oracle, store_id = self.loop, self.environment.oracle, self.identity.store_id
        oracle.on_term_served(store_id, engine.deps.claim)
        oracle.on_states_taken_over(store_id, engine.updates)

        def on_event(effects: list[fx.Effect], event: ev.Event, now: float) -> None:
            if isinstance(event, ev.RoundHeld) and event.reason:
                self.environment.counts[f"held_{event.reason}"] += 1
            oracle.on_event(engine, event)
            for effect in effects:
                loop.point(type(effect).__name__)
                if loop.is_alive:
                    oracle.on_effect(store_id, engine, effect)

        # The core returns its effects before the engine carries them out.
        observe(loop, engine.core.handle, on_event)


class _Runner:
    """Replaces a worker thread: runs jobs in order, each after a drawn duration.

    As in a thread pool, a job that is cancelled while it is queued never runs, and a job that has
    started runs to its end.
    """

    def __init__(
        self, loop: ProcessLoop, environment: Environment, *, is_instant: bool = False
    ) -> None:
        self._loop = loop
        self._environment = environment
        self._is_instant = is_instant
        self._jobs: deque[tuple[asyncio.Future[Any], Callable[[], object]]] = deque()

    def submit(self, job: Callable[[], T]) -> asyncio.Future[T]:
        future = self._loop.create_future()
        self._jobs.append((future, job))
        if len(self._jobs) == 1:
            self._start_next()
        return future

    def close(self) -> None:
        """Has no thread to wait for."""

    def _start_next(self) -> None:
        environment, draw = self._environment, self._environment.rng.random()
        if environment.is_faulty and draw < (0.005 if self._is_instant else 0.02):
            self._loop.call_later(environment.rng.uniform(0.05, 0.6), self._finish)
        elif self._is_instant:
            self._loop.call_soon(self._finish)
        else:
            self._loop.call_later(0.0005 + 0.005 * draw, self._finish)

    def _finish(self) -> None:
        complete(*self._jobs[0])
        self._jobs.popleft()
        while self._jobs and self._jobs[0][0].cancelled():
            self._jobs.popleft()
        if self._jobs:
            self._start_next()


def _access_disk(process: SimulatedSynchronizer, name: str, access: Callable[[], T]) -> T:
    """Accesses the disk between two fault points.

    Raises:
        DilocoError: STORAGE_FAILED if the process died before the access; what the access raises.
    """
    loop = process.loop
    loop.point(f"{name}:before")
    if not loop.is_alive:
        raise DilocoError(Reason.STORAGE_FAILED, "the process is dead")
    try:
        result = access()
    except DilocoError:
        raise
    except Exception as error:  # the job may have been cancelled, and then has no reader
        loop.scheduler.fail(error)
        raise
    loop.point(f"{name}:after")
    return result


def _check_room(process: SimulatedSynchronizer) -> None:
    if process.scheduler.now < process.disk_full_until:
        raise DilocoError(Reason.DISK_FULL, "the simulated disk is full")


def _write_file(process: SimulatedSynchronizer, name: str, write: Callable[[], None]) -> None:
    """Like `_access_disk`, for a write that needs room."""

    def access() -> None:
        _check_room(process)
        write()

    _access_disk(process, name, access)


class _Files(MemoryFiles):
    """The checkpoints and log entries of a store. Only files that exist may be opened."""

    def __init__(self, process: SimulatedSynchronizer) -> None:
        super().__init__()
        self._process = process

    def open(self, file: FileId) -> io.BytesIO:
        # The shipped code survives a missing file, which would hide the wrong pruning.
        if file not in self.contents and self._process.is_alive:
            self._process.scheduler.fail(AssertionError(f"{file} is read after it was removed"))
        return super().open(file)

    def write(self, file: FileId, parts: Sequence[Payload], *, sync: bool) -> None:
        name = "write_entry" if file.is_entry else "write_checkpoint"
        _write_file(self._process, name, lambda: MemoryFiles.write(self, file, parts, sync=sync))


class _Store(MemoryStore):
    """The shipped in-memory store, with fault points, a disk that fills, and the oracle.

    A checkpoint is written after a drawn time, or in the middle of a commit, as a thread might.
    """

    def __init__(self, process: SimulatedSynchronizer) -> None:
        super().__init__(_Files(process))
        self._process = process
        self._oracle = process.environment.oracle
        self._rng = random.Random(process.environment.rng.random())
        self.reopen()

    def reopen(self) -> None:
        """Drops all that a process holds in memory, including an unfinished checkpoint."""
        num_retained = self._process.environment.settings.retained_updates
        checkpoint_every = self._rng.choice(_CHECKPOINT_EVERY)
        self._logs = Logs(self._files, self._begin_checkpoint, checkpoint_every, num_retained)
        self._checkpoints: list[Callable[[], None]] = []
        self._cuts_in_use: weakref.WeakSet[Cut] = weakref.WeakSet()

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        def load() -> tuple[RoundRecord, dict[int, FragmentState]] | None:
            loaded = MemoryStore.load(self)
            if loaded is not None:
                self._oracle.on_loaded(self._process.identity.store_id, *loaded)
            return loaded

        return _access_disk(self._process, "load", load)

    def cut(self) -> Cut:
        cut = super().cut()
        self._cuts_in_use.add(cut)
        return cut

    def open_run(self, description: RunDescription) -> RunDescription:
        return _access_disk(
            self._process, "open_run", lambda: MemoryStore.open_run(self, description)
        )

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        def begin() -> None:
            if record is not None:
                _check_room(self._process)
            MemoryStore.begin_term(self, term, record)
            if record is None:
                self._on_term_begun(term, None)

        _access_disk(self._process, "begin_term", begin)

    def commit(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        *,
        force: bool = False,
    ) -> None:
        def commit() -> None:
            MemoryStore.commit(self, record, fragments, entries, force=force)

        if not fragments:  # the first record of a term, written by `begin_term`
            commit()
        else:
            _access_disk(self._process, "commit" if record.global_step else "commit_seed", commit)

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        _access_disk(
            self._process, "install", lambda: MemoryStore.install(self, record, fragments, entries)
        )

    def _add_record(
        self,
        record: RoundRecord,
        logs: Sequence[FragmentLog],
        fragments: Mapping[int, FragmentState],
    ) -> None:
        def add() -> None:
            oracle, store_id = self._oracle, self._process.identity.store_id
            logs_before = () if self._newest is None else self._newest.logs
            MemoryStore._add_record(self, record, logs, fragments)
            cut = self._logs.cut()
            oracle.on_pruned(self._files.contents, (cut, *self._cuts_in_use))
            if self._term is None:
                oracle.on_installed(store_id, record, fragments)
            elif fragments:
                oracle.on_committed(store_id, cut, fragments)
            else:
                self._on_term_begun(record.term, record)
            oracle.on_logs_changed(logs_before, cut)

        if self._checkpoints and self._rng.random() < 0.3:
            self._finish_checkpoint(self._checkpoints[0])
        _write_file(self._process, "write_record", add)

    def _on_term_begun(self, term: int, record: RoundRecord | None) -> None:
        process = self._process
        leader_id = process.leadership.core.leader_id
        self._oracle.on_term_begun(process.identity.store_id, leader_id, term, record)

    def _begin_checkpoint(self, job: Callable[[], None]) -> None:
        self._checkpoints.append(job)
        delay_s = self._rng.uniform(0.0, self._rng.choice((0.05, 0.5, 3.0)))
        self._process.loop.call_later(delay_s, self._finish_checkpoint, job)

    def _finish_checkpoint(self, job: Callable[[], None]) -> None:
        if job in self._checkpoints:
            self._checkpoints.remove(job)
            job()


class _Identity(StoreIdentity):
    """The identity of a store, without its file."""

    def __init__(self, process: SimulatedSynchronizer, store_id: str) -> None:
        self.store_id, self._in_sync, self._forced_term = store_id, True, 0
        self._process = process

    def _write(self, *, in_sync: bool, forced_term: int) -> None:
        name = "write_identity" if forced_term == self._forced_term else "write_promotion"
        _access_disk(self._process, name, lambda: None)
