"""A simulated synchronizer: the shipped `Node` and services on a simulated disk and network."""

import asyncio
import random
from functools import partial
from typing import Any, Final, cast

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.security.credentials import PLAINTEXT
from decoupled_diloco.v1 import admin_pb2_grpc, replication_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1.shard_pb2 import PrepareRange
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as fx
from synchronizer_server.core import election as lease_values
from synchronizer_server.core import events as ev
from synchronizer_server.core.election import Candidate
from synchronizer_server.election.leadership import Election, Leadership
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.leader.engine import Engine
from synchronizer_server.membership.base import Membership
from synchronizer_server.membership.redis_lease import RedisLease
from synchronizer_server.node.election_setup import new_election
from synchronizer_server.node.node import Node
from synchronizer_server.node.restore import LATEST, RestoreResult
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.switchboard import (
    ReplicationService,
    Switchboard,
)
from synchronizer_server.service.synchronizer import SynchronizerService
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.group import DeferredSync, Group, Shards
from tests.simulation.harness.environment import Environment, observe
from tests.simulation.harness.lease_store import LeaseStoreClient
from tests.simulation.harness.machine import Machine, SimulatedRunner
from tests.simulation.harness.memory_lease import MemoryLease
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.simulation.harness.rpc import CALLER, Server
from tests.simulation.harness.shard import SimulatedShard
from tests.simulation.harness.store import SimulatedIdentity, SimulatedStore, StoreDisk
from tests.support.synchronizer.restoring import restore_snapshot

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
        store: its store, as its latest run has opened it.
        identity: the identity file of that store.
        shards: its shards.
        leadership: the election state of its latest run; unset without peers.
        exit_error: why it last exited by itself, which it may do only without peers.
        stopping: set it to stop its latest run, as SIGTERM does.
    """

    disk: StoreDisk
    store: SimulatedStore
    identity: SimulatedIdentity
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
        number = self.environment.addresses.index(self.address)
        self.disk = StoreDisk(self, store_id=f"{number:08x}{self._num_disks:08x}")
        self._open_store()
        volumes = [x.volumes for x in self.shards]
        self.environment.oracle.shards.on_store_created(self.identity.store_id, volumes)

    def start(self) -> None:
        """Starts a new run on the same store, unless the process is alive."""
        if self.is_alive or self.scheduler.is_closed:
            return
        self._node = None
        self.stopping = asyncio.Event()
        super().start()
        self.disk.unmount()  # Opening meets no fault, so that `store` is never an earlier run's.
        self._open_store()
        self.disk.mount()

    def _open_store(self) -> None:
        self.store = SimulatedStore(self.disk, self.process_id, len(self.shards) or 1)
        self.identity = SimulatedIdentity(self.disk)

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
        await self.wait_for_disk()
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
                SynchronizerService(board), server
            )
            admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminService(board), server)
            replication_pb2_grpc.add_ReplicationServiceServicer_to_server(
                ReplicationService(board.replication), server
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
        store_runner = self.disk_runner()
        shards = None
        opener = environment.rpc.open_channel
        if addresses := [x.address for x in self.shards]:
            deferred = DeferredSync(
                needs_standby=environment.durability == "standby",
                sync_record=partial(store_runner.submit, self.store.sync),
            )
            shards = Shards(
                addresses,
                environment.settings,
                self.process_id,
                PLAINTEXT,
                opener,
                deferred=None if environment.durability == "disk" else deferred,
            )
            observe(loop, shards._greet, self._on_group_created)
        membership = LeaseStoreClient(environment.lease_store, MemoryMembership, loop)
        return Resources(
            store=self.store,
            membership=cast("Membership", membership),
            tensors_runner=SimulatedRunner(loop, environment),
            store_runner=store_runner,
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
            ),
            lease_store=cast("RedisLease", lease_store),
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
        oracle.on_term_served(store_id, self.process_id, engine.claim.term)
        oracle.on_states_taken_over(store_id, engine.updates)

        def on_event(effects: list[fx.Effect], event: ev.Event, now: float) -> None:
            if isinstance(event, ev.RoundHeld) and event.reason:
                self.environment.counts[f"held_{event.reason}"] += 1
            oracle.on_event(engine, event)
            for effect in effects:
                loop.point(type(effect).__name__)
                if loop.is_alive:
                    oracle.on_effect(store_id, engine, effect)

        def on_added(_: None, transfer: PendingPush, *__: object) -> None:
            oracle.on_added(engine, transfer.key)

        def on_merge_begun(_: object, order: PrepareRange) -> None:
            oracle.on_merge_begun(
                engine, order.global_step, are_shards_apart=self._are_shards_apart
            )

        def on_planned(plan: list[Update], *_: object) -> None:
            self.environment.counts["deltas_planned"] += sum(x.base is not None for x in plan)

        observe(loop, engine.updates.plan, on_planned)
        # The core returns its effects before the engine carries them out.
        observe(loop, engine.core.handle, on_event)
        observe(loop, engine.fragments.add, on_added)
        observe(loop, engine.fragments.merge, on_merge_begun)


class _Switchboard(Switchboard):
    """Has no slots, so that its methods can be observed."""
