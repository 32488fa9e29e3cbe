"""A simulated synchronizer: the shipped `Node` and services on a simulated disk and network."""

from __future__ import annotations

import asyncio
import io
import random
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, cast

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.v1 import admin_pb2_grpc, replication_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.values.versions import Incarnation
from diloco_fleet.simulation.environment import Environment, observe
from diloco_fleet.simulation.lease_store import LeaseStoreClient
from diloco_fleet.simulation.machine import CHECKPOINT_EVERY, Machine, SimulatedRunner
from diloco_fleet.simulation.rpc import CALLER, Server
from diloco_fleet.simulation.shard import SimulatedShard
from synchronizer_server.core import effects as fx
from synchronizer_server.core import election as lease_values
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.election.leadership import Candidate, Leadership
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership import LeaseStore, Membership
from synchronizer_server.membership.memory import MemoryMembership
from synchronizer_server.membership.memory_lease import MemoryLease
from synchronizer_server.node.assembly import Resources
from synchronizer_server.node.election_setup import Election, new_election
from synchronizer_server.node.node import Node
from synchronizer_server.node.restore import LATEST, RestoreResult, restore_snapshot
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.replicate import ReplicationService
from synchronizer_server.service.switchboard import Switchboard, SwitchedAdmin, SwitchedSynchronizer
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.group import Group, Shards
from synchronizer_server.store.base import NO_ENTRIES, Entries, RunDescription
from synchronizer_server.store.identity import Flags, StoreIdentity
from synchronizer_server.store.logs import Cut, Logs
from synchronizer_server.store.memory import MemoryFiles, MemoryStore

_KEY: Final = b"the key of the simulated synchronizers"
_SERVER_SETTINGS: Final = ServerSettings()
_RESTART_S: Final = 1.0


class SimulatedSynchronizer(Machine):
    """One synchronizer process; its store survives it.

    Args:
        environment: its surroundings.
        address: its ``host:port``.
        num_shards: how many shards hold its fragments; 0 if it holds them itself.

    Attributes:
        store: its round store.
        identity: the identity file of that store.
        shards: its shards.
        leadership: the election state of its latest run; unset without peers.
        exit_error: why it last exited by itself, which it may do only without peers.
        stopping: set it to stop its latest run, as SIGTERM does.
    """

    store: _Store
    identity: _Identity
    leadership: Leadership

    def __init__(self, environment: Environment, address: str, num_shards: int = 0) -> None:
        super().__init__(environment, address)
        self.exit_error: DilocoError | None = None
        self.stopping = asyncio.Event()
        self._peers = [x for x in environment.addresses if x != address]
        self._node: Node | None = None
        self._num_disks = 0
        self._are_shards_apart = False
        self.shards = [
            SimulatedShard(environment, f"{self.name}-shard{i}:50061") for i in range(num_shards)
        ]
        self.replace_disk()

    @property
    def process_id(self) -> str:
        """Identifies its latest run."""
        return f"{self.name}-{self.num_starts}"

    @property
    def engine(self) -> Engine | None:
        """The engine of the term that it serves; None if it serves none."""
        assembled = self._node.assembled if self._node is not None and self.is_alive else None
        return None if assembled is None or assembled.engine.closed else assembled.engine

    @property
    def is_leader(self) -> bool:
        """Whether it has won a term and not stepped down, even if it does not serve yet."""
        if self._node is None or not self.is_alive:
            return False
        return not self._peers or self.leadership.core.role is lease_values.Role.LEADING

    @property
    def why_not_ready(self) -> str:
        """Why it can neither serve nor take over, as its status would say; empty if it can."""
        return "it is down" if self._node is None else self._node.why_not_ready()

    @property
    def has_all_shards(self) -> bool:
        """Whether its shards run and serve it, if it has any."""
        if not self.shards:
            return True
        if self.engine is not None:
            is_served = self.engine.fragments.is_serving
        else:
            is_served = bool(self._peers) and not self.why_not_ready
        return is_served and all(x.is_running for x in self.shards)

    def replace_disk(self) -> None:
        """Gives the dead process an empty store with a new id."""
        assert not self.is_alive, f"{self.name} is using its disk"
        self._num_disks += 1
        self.store = _Store(self)
        self.identity = _Identity(self, f"{self.name}-store-{self._num_disks}")
        volumes = [x.volumes for x in self.shards]
        self.environment.oracle.shards.on_store_created(self.identity.store_id, volumes)

    def start(self) -> None:
        """Starts a new run on the same store, unless the process is alive."""
        if not self.is_alive:
            self._node = None
            self.stopping = asyncio.Event()
            self.store.reopen()
        super().start()

    def restore_snapshot(self, skip_data: str | None = None) -> RestoreResult:
        """Restores the newest snapshot, in a run that ends before it serves anything."""
        assert not self.is_alive, f"{self.name} is using its disk"
        self.start()
        try:
            return restore_snapshot(self.store, LATEST, skip_data=skip_data)
        finally:
            self.kill()

    async def main(self) -> None:
        """Wires and runs a node, as `synchronizer_server.server.Server` does."""
        environment = self.environment
        loop = self.loop
        resources = self._resources()
        board = _Switchboard()
        election = self._election(resources) if self._peers else None
        self._node = node = Node(environment.settings, _SERVER_SETTINGS, resources, board, election)
        observe(loop, resources.membership.grant_incarnation, self._on_incarnation_proposed)
        observe(loop, board.lead, self._on_term_served)
        if node._promotion is not None:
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

        try:
            await node.run(self.stopping, listen)
        except DilocoError as error:
            if self._peers:
                raise
            if loop.is_alive:
                environment.oracle.on_exit(self.identity.store_id, error)
                self.exit_error = error
                self.kill()
                self.scheduler.call_later(_RESTART_S, self.start)

    def _resources(self) -> Resources:
        environment = self.environment
        loop = self.loop
        shards = None
        opener = environment.rpc.open_channel
        if addresses := [x.address for x in self.shards]:
            shards = Shards(addresses, environment.settings, self.process_id, PLAINTEXT, opener)
            observe(loop, shards._greet, self._on_group_created)
        membership = LeaseStoreClient(environment.lease_store, MemoryMembership, loop)
        return Resources(
            store=self.store,
            membership=cast("Membership", membership),
            tensors_runner=SimulatedRunner(loop, environment),
            store_runner=self.disk_runner(),
            clock=loop.time,
            refusals=Refusals(loop.time),
            shards=shards,
            opener=opener,
            rng=random.Random(environment.rng.random()),
        )

    def _election(self, resources: Resources) -> Election:
        environment = self.environment
        loop = self.loop
        lease_store = LeaseStoreClient(environment.lease_store, MemoryLease, loop)
        election = new_election(
            Candidate(
                run_id=environment.settings.run_id,
                leader_id=self.process_id,
                store_id=self.identity.store_id,
                address=self.address,
                key=_KEY,
                timeout_s=environment.settings.lease_timeout_s,
                num_peers=len(self._peers),
            ),
            lease_store=cast("LeaseStore", lease_store),
            identity=self.identity,
            peers=self._peers,
            resources=resources,
            runner=self.disk_runner(is_instant=True),
        )
        self.leadership = election.leadership
        observe(loop, election.leadership._do, self._on_election_effects)
        return election

    def _on_group_created(self, _: object, group: Group) -> None:
        reach_peers = group.reach_peers

        async def observed() -> str:
            problem = await reach_peers()
            self._are_shards_apart = bool(problem)
            return problem

        group.reach_peers = observed  # type: ignore[method-assign]

    def _on_incarnation_proposed(self, _: object, learner_id: str, proposed: Incarnation) -> None:
        self.environment.oracle.on_incarnation_proposed(learner_id, CALLER.get(), proposed)

    def _on_election_effects(self, _: None, effects: list[lease_values.Effect]) -> None:
        for effect in effects:
            if isinstance(effect, lease_values.Lead):
                oracle = self.environment.oracle
                oracle.on_term_won(effect.term, self.store.highest_term())
                oracle.shards.on_elected(self.identity.store_id, self.process_id)
            self.loop.point(type(effect).__name__)

    def _on_term_failed(self, _: None, term: int, error: DilocoError) -> None:
        self.environment.counts[f"cannot_lead_{error.reason}"] += 1

    def _on_term_served(self, *_: object) -> None:
        engine = self.engine
        assert engine is not None, "a term is served by an engine"
        loop = self.loop
        oracle = self.environment.oracle
        store_id = self.identity.store_id
        oracle.on_term_served(store_id, self.process_id, engine.deps.claim.term)
        oracle.on_states_taken_over(store_id, engine.updates)

        def on_event(effects: list[fx.Effect], event: ev.Event, now: float) -> None:
            if isinstance(event, ev.RoundHeld) and event.reason:
                self.environment.counts[f"held_{event.reason}"] += 1
            oracle.on_event(engine, event)
            for effect in effects:
                loop.point(type(effect).__name__)
                if loop.is_alive:
                    oracle.on_effect(store_id, engine, effect)

        def on_added(_: None, transfer: PendingPush, answer: object, **__: object) -> None:
            oracle.on_added(engine, transfer.key)

        def on_merge_begun(_: object, global_step: int, *__: object, **___: object) -> None:
            oracle.on_merge_begun(engine, global_step, are_shards_apart=self._are_shards_apart)

        def on_planned(plan: list[Update], *_: object) -> None:
            self.environment.counts["deltas_planned"] += sum(x.base is not None for x in plan)

        observe(loop, engine.updates.plan, on_planned)
        # The core returns its effects before the engine carries them out.
        observe(loop, engine.core.handle, on_event)
        observe(loop, engine.fragments.add, on_added)
        observe(loop, engine.fragments.merge, on_merge_begun)


class _Switchboard(Switchboard):
    """Has no slots, so that its methods can be observed."""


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
        self._process.write_file(name, lambda: MemoryFiles.write(self, file, parts, sync=sync))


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
        checkpoint_every = self._rng.choice(CHECKPOINT_EVERY)
        self._logs = Logs(self._files, self._begin_checkpoint, checkpoint_every, num_retained)
        self._checkpoints: list[Callable[[], None]] = []
        self._cuts_in_use: weakref.WeakSet[Cut] = weakref.WeakSet()
        for name, (cut, buffers) in self._pinned.items():  # Snapshots keep their files.
            self._pinned[name] = self._logs.hold(cut.record, cut.logs, cut.num_shards), buffers

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        def load() -> tuple[RoundRecord, dict[int, FragmentState]] | None:
            loaded = MemoryStore.load(self)
            if loaded is not None:
                self._oracle.on_loaded(self._process.identity.store_id, *loaded)
            return loaded

        return self._process.access_disk("load", load)

    def cut(self) -> Cut:
        cut = super().cut()
        self._cuts_in_use.add(cut)
        return cut

    def restore_snapshot(
        self, name: SnapshotName
    ) -> tuple[RoundRecord, Mapping[int, FragmentState]]:
        restored = super().restore_snapshot(name)
        self._oracle.on_snapshot_restored(self._process.identity.store_id, *restored)
        return restored

    def open_run(self, description: RunDescription) -> RunDescription:
        return self._process.access_disk(
            "open_run", lambda: MemoryStore.open_run(self, description)
        )

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        def begin() -> None:
            if record is not None:
                self._process.check_room()
            MemoryStore.begin_term(self, term, record)
            if record is None:
                self._on_term_begun(term, None)

        self._process.access_disk("begin_term", begin)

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
            self._process.access_disk("commit" if record.global_step else "commit_seed", commit)

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        self._process.access_disk(
            "install", lambda: MemoryStore.install(self, record, fragments, entries)
        )

    def _add_record(
        self,
        record: RoundRecord,
        logs: Sequence[FragmentLog],
        fragments: Mapping[int, FragmentState],
    ) -> None:
        def add() -> None:
            oracle = self._oracle
            store_id = self._process.identity.store_id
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
        self._process.write_file("write_record", add)

    def _on_term_begun(self, term: int, record: RoundRecord | None) -> None:
        process = self._process
        self._oracle.on_term_begun(process.identity.store_id, process.process_id, term, record)

    def _begin_checkpoint(self, job: Callable[[], None]) -> None:
        self._checkpoints.append(job)
        delay_s = self._rng.uniform(0.0, self._rng.choice((0.05, 0.5, 3.0)))
        delay_s += self._process.disk_delay_s
        self._process.loop.call_later(delay_s, self._finish_checkpoint, job)

    def _finish_checkpoint(self, job: Callable[[], None]) -> None:
        if self._process.disk_hangs:
            self._process.loop.call_later(0.1, self._finish_checkpoint, job)
        elif job in self._checkpoints:
            self._checkpoints.remove(job)
            job()


class _Identity(StoreIdentity):
    """The identity of a store, without its file."""

    def __init__(self, process: SimulatedSynchronizer, store_id: str) -> None:
        self.store_id = store_id
        self._flags = Flags()
        self._defers_sync = False
        self._process = process

    def _write(self, flags: Flags) -> None:
        name = "write_identity" if flags.forced_term == self.forced_term else "write_promotion"
        self._process.access_disk(name, lambda: None)
