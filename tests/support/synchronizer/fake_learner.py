"""A synchronizer served on loopback in this process, and hand-made learners and watchers for it."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

import grpc.aio
import numpy as np
import torch

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import get_codec, payload_digest
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.layout import Layout, Role, Strategy, TensorSpec, build_layout
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import add_port, error_from_rpc, open_channel, server_options
from decoupled_diloco.rpc.wire import tensors_to, version_to
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.security.identity import Identity
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, synchronizer_pb2_grpc, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.probe_pb2_grpc import add_ProbeServiceServicer_to_server
from decoupled_diloco.values.versions import Version
from synchronizer_server.core import events as ev
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.node.assembly import assemble
from synchronizer_server.rpc.guard import Guard, Identify, identify_by
from synchronizer_server.rpc.limits import PeerBounds, PeerLimits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner, ThreadRunner
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.probe import ProbeService
from synchronizer_server.service.switchboard import Leading, Switchboard, add_misdirected
from synchronizer_server.service.synchronizer import SynchronizerService
from tests.simulation.harness.memory_membership import MemoryMembership
from tests.support.run_settings import run_settings
from tests.support.synchronizer.store_in_memory import StoreInMemory
from tests.support.synchronizer.vectors import vector_for

ACCEPTED = pb.PUSH_OUTCOME_ACCEPTED
DROPPED = pb.PUSH_OUTCOME_DROPPED
REFUSED = pb.PUSH_OUTCOME_REFUSED
RESUME = pb.PUSH_OUTCOME_RESUME
PATIENCE_S = 20.0
KEY = b"the key of the synchronizers"

TENSORS = [
    TensorSpec(name="embed.weight", shape=(8, 4), dtype="float32", role=Role.EMBEDDING),
    TensorSpec(name="a.weight", shape=(6, 4), dtype="float32"),
    TensorSpec(name="b.weight", shape=(5, 4), dtype="float32"),
    TensorSpec(name="c.bias", shape=(3,), dtype="float32"),
]


def make_settings(**changes: object) -> RunSettings:
    """Returns settings under which nothing times out unless a test asks for it."""
    values: dict[str, object] = {
        "num_learners": 3, "num_fragments": 4, "sync_interval": 1, "overlap": 2,
        "startup_wait_s": 60.0, "push_floor_s": 30.0, "heartbeat_timeout_s": 60.0,
        "outer_learning_rate": 1.0, "outer_momentum": 0.0,
    }  # fmt: skip
    return run_settings(**(values | changes))


def layout_of(settings: RunSettings) -> Layout:
    return build_layout(
        TENSORS,
        strategy=Strategy(settings.resolved().strategy),
        num_fragments=settings.num_fragments,
        overlap=settings.overlap,
    )


async def refusal(call: Awaitable[object]) -> DilocoError:
    """The error that a call ends with."""
    try:
        answer = await asyncio.wait_for(call, PATIENCE_S)
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    raise AssertionError(f"answered {answer}")


@dataclass
class LoopbackLeader:
    """One synchronizer at work in this process."""

    settings: RunSettings = field(default_factory=make_settings)
    store: object = field(default_factory=StoreInMemory)
    membership: object = field(default_factory=MemoryMembership)
    tensors_runner: Runner | None = None
    store_runner: Runner | None = None
    max_staged_bytes: int = 1 << 20
    max_peer_bytes: int | None = None
    bounds: PeerBounds = field(default_factory=PeerBounds)
    refusals: Refusals = field(default_factory=Refusals)
    identify: Identify | None = None
    denied: Callable[[Identity], None] | None = None
    security: Security = PLAINTEXT
    by_token: bool = False
    journal: object = None
    on_event: object = None
    _skipped_s = 0.0

    async def start(self) -> LoopbackLeader:
        self._runners = [
            self.tensors_runner or ThreadRunner("tensors"),
            self.store_runner or ThreadRunner("store"),
            ThreadRunner("digests"),
        ]
        resources = Resources(
            store=self.store,
            membership=self.membership,
            tensors_runner=self._runners[0],
            store_runner=self._runners[1],
            digest_runner=self._runners[2],
            clock=lambda: time.monotonic() + self._skipped_s,
            journal_path=self.journal,
            on_event=self.on_event,
            refusals=self.refusals,
        )
        try:
            total, peer = self.max_staged_bytes, self.max_peer_bytes
            made = assemble(self.settings, resources, max_staged_bytes=total, max_peer_bytes=peer)
            assembled = await made
        except BaseException:
            self._close_runners()
            raise
        self.layout = layout_of(self.settings)
        self.engine, self.joins = assembled.engine, assembled.joins
        self.limits = PeerLimits(self.bounds, time.monotonic)
        identify = self.identify or identify_by(None)
        self.guard = Guard(identify, self.limits, self.refusals, self.denied)
        self._server = grpc.aio.server(options=server_options(), interceptors=(self.guard,))
        board = Switchboard(leading=Leading(self.engine, self.joins))
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(
            SynchronizerService(board), self._server
        )
        admin_pb2_grpc.add_AdminServiceServicer_to_server(AdminService(board), self._server)
        add_misdirected(self._server, self.refusals)
        add_ProbeServiceServicer_to_server(ProbeService(identify, self.refusals), self._server)
        self.port = add_port(self._server, "127.0.0.1:0", self.security, by_token=self.by_token)
        self.address = f"127.0.0.1:{self.port}"
        await self._server.start()
        self.engine.snapshots.start()
        self.engine.spawn(self.engine.run_timer())
        self.engine.handle(ev.Tick())
        self._channel = self.channel("test")
        self.stub = synchronizer_pb2_grpc.SynchronizerServiceStub(self._channel)
        self.admin = admin_pb2_grpc.AdminServiceStub(self._channel)
        return self

    def channel(self, purpose: str, security: Security | None = None) -> grpc.aio.Channel:
        return open_channel(self.address, purpose, security or self.security)

    def skip(self, seconds: float) -> None:
        """Advances the leader's clock. A limit can then be long enough for any busy machine."""
        self._skipped_s += seconds
        self.engine._timer.set()

    def shorten(self, **limits_s: float) -> None:
        """Changes time limits that only the rest of a test is meant to meet."""
        assert self.settings.strategy != "auto", "the leader would work with a copy of the settings"
        for name, seconds in limits_s.items():
            object.__setattr__(self.engine.settings, name, seconds)

    async def has_staged(self, learner_id: str, num_bytes: int) -> None:
        """Waits until the core knows the header of a learner's push, and this many of its bytes."""

        def is_staged() -> bool:
            pushes = (x.pending.get(learner_id) for x in self.engine.core.state.rounds)
            return any(x and x.header and x.staged_bytes == num_bytes for x in pushes)

        await until(is_staged, f"{num_bytes} bytes of {learner_id}")

    @property
    def committed(self) -> int:
        return self.engine.core.state.committed

    async def committed_is(self, global_step: int) -> None:
        await until(lambda: self.committed >= global_step or self.engine.failure)
        assert self.engine.failure is None

    def published(self) -> dict[int, tuple[Version, bytes]]:
        updates = self.engine.updates
        return {i: (v, updates.published(i).tobytes()) for i, v in enumerate(updates.versions())}

    async def status(self) -> admin_pb2.GetStatusResponse:
        return await self.admin.GetStatus(admin_pb2.GetStatusRequest(), timeout=PATIENCE_S)

    async def learner(self, learner_id: str, **changes: object) -> FakeLearner:
        """A learner that has joined and reports."""
        learner = FakeLearner(self, learner_id)
        await learner.join(**changes)
        await learner.open()
        return learner

    async def seeded(self, *learner_ids: str) -> list[FakeLearner]:
        """Learners that have joined and report, after the first of them has seeded."""
        learners = [await self.learner(x) for x in learner_ids]
        await learners[0].seed()
        await until(lambda: self.engine.core.state.seeded)
        return learners

    async def stop(self, *, drain: bool = False) -> None:
        """Ends it; without ``drain`` as a crash does: nothing is finished."""
        if drain:
            self.engine.handle(ev.DrainStarted())
            await asyncio.wait_for(self.engine.complete.wait(), PATIENCE_S)
        await self.engine.close()
        if drain:  # responses in flight still arrive, as with the process
            await self._server.stop(PATIENCE_S)
        await self._channel.close()
        await self._server.stop(0)
        self._close_runners()
        self.engine.journal.close()
        self.store.close()

    def _close_runners(self) -> None:
        for runner in self._runners:
            runner.close()


@contextlib.asynccontextmanager
async def serving(**changes: object) -> AsyncIterator[LoopbackLeader]:
    """Serves a fleet, then stops it and checks that it had no internal error."""
    fleet = await LoopbackLeader(**changes).start()
    try:
        yield fleet
        assert fleet.engine.failure is None
    finally:
        await fleet.stop()


class FakeLearner:
    """A scripted learner that records the messages it receives."""

    def __init__(self, fleet: LoopbackLeader, learner_id: str) -> None:
        self.fleet = fleet
        self.learner_id = learner_id
        self.request_id = f"request-{learner_id}"
        self.local_step = 0
        self.received: asyncio.Queue[pb.ReportResponse | DilocoError | None] = asyncio.Queue()
        self.call: grpc.aio.StreamStreamCall | None = None
        self._reader: asyncio.Task[None] | None = None

    def join_request(self, **changes: object) -> pb.JoinRequest:
        values: dict[str, object] = {
            "protocol_version": PROTOCOL_VERSION,
            "learner_id": self.learner_id,
            "request_id": self.request_id,
            "tensors": tensors_to(TENSORS),
            "records_parts": True,
        }
        return pb.JoinRequest(**(values | changes))

    async def join(self, **changes: object) -> pb.JoinResponse:
        self.joined = await self.fleet.stub.Join(self.join_request(**changes), timeout=PATIENCE_S)
        self.incarnation = self.joined.incarnation
        self.term = self.joined.claim.term
        self.local_step = self.joined.local_step
        return self.joined

    # -- reports ---------------------------------------------------------------------------------

    async def open(self, *, read: bool = True, **fields) -> None:
        """Opens a report stream, with further fields in its hello."""
        self.call = self.fleet.stub.Report()
        hello = pb.ReportHello(learner_id=self.learner_id, incarnation=self.incarnation, **fields)
        await self.call.write(pb.ReportRequest(hello=hello))
        if read:
            self._reader = asyncio.ensure_future(self._read(self.call, self.received))
            await until(self.is_live)

    def is_live(self) -> bool:
        return bool((x := self.fleet.engine.core.state.roster.find(self.learner_id)) and x.live)

    def versions(self) -> list[Version]:
        return list(self.fleet.engine.updates.versions())

    async def _read(
        self,
        call: grpc.aio.StreamStreamCall,
        told: asyncio.Queue[pb.ReportResponse | DilocoError | None],
    ) -> None:
        """Reads a stream into the queue that was current when it opened."""
        try:
            async for message in call:
                told.put_nowait(message)
        except grpc.aio.AioRpcError as error:
            told.put_nowait(error_from_rpc(error))
        else:
            told.put_nowait(None)

    async def step(self, num_tokens: int = 64, *, loss: float = 2.5, **clock: object) -> None:
        self.local_step += 1
        message = pb.InnerStep(
            clock=types_pb2.Clock(**({"own_step": self.local_step} | clock)),
            num_tokens=num_tokens,
            num_steps=1,
            loss=loss,
        )
        await self.call.write(pb.ReportRequest(inner_step=message))

    async def send_report(self, **kind: object) -> None:
        await self.call.write(pb.ReportRequest(**kind))

    async def expect(self, kind: str) -> object:
        """Returns the next message of a kind, and skips others."""
        async with asyncio.timeout(PATIENCE_S):
            while True:
                message = await self.received.get()
                assert isinstance(message, pb.ReportResponse), message
                if message.WhichOneof("kind") == kind:
                    return getattr(message, kind)

    async def end(self) -> DilocoError | None:
        """Returns the report stream's error, or None if it ends normally."""
        async with asyncio.timeout(PATIENCE_S):
            while isinstance(message := await self.received.get(), pb.ReportResponse):
                pass
        return message

    def hang_up(self) -> None:
        self.call.cancel()

    # -- pushes ----------------------------------------------------------------------------------

    def num_elements(self, fragment: int) -> int:
        return self.fleet.layout.fragments[fragment].num_elements

    def header(self, payload: bytes, **changes: object) -> pb.PushHeader:
        """A header of an outer gradient; ``encoding`` takes changes of its own."""
        codec = self.fleet.settings.codec_up
        encoding = {
            "codec": codec,
            "payload_bytes": len(payload),
            "digest": payload_digest(payload),
        }
        encoding |= changes.pop("encoding", {})
        values: dict[str, object] = {
            "kind": pb.PUSH_KIND_OUTER_GRADIENT,
            "learner_id": self.learner_id,
            "incarnation": self.incarnation,
            "term": self.term,
            "local_step": self.local_step,
            "num_tokens": 64,
            "num_steps": 1,
        }
        return pb.PushHeader(**(values | changes), encoding=types_pb2.Encoding(**encoding))

    def header_for(self, pull: pb.Pull, payload: bytes, **changes: object) -> pb.PushHeader:
        """A header that answers a pull, on the published base."""
        encoding = {"num_elements": self.num_elements(pull.fragment)}
        encoding |= changes.pop("encoding", {})
        base = version_to(self.versions()[pull.fragment])
        values = {"global_step": pull.global_step, "fragment": pull.fragment, "base": base}
        return self.header(payload, **(values | changes), encoding=encoding)

    def encode(self, vector: torch.Tensor) -> bytes:
        return bytes(get_codec(self.fleet.settings.codec_up).encode(np.ascontiguousarray(vector)))

    async def push(
        self, pull: pb.Pull, vector: torch.Tensor | None = None, **changes: object
    ) -> pb.PushResponse:
        """Answers a pull."""
        if vector is None:
            vector = vector_for(pull.fragment, self.num_elements(pull.fragment), self.local_step)
        payload = self.encode(vector)
        return await self.send(self.header_for(pull, payload, **changes), payload)

    async def send(
        self, header: pb.PushHeader | None, payload: bytes, chunk_bytes: int | None = None
    ) -> pb.PushResponse:
        """Sends a push from the header's offset on, by default in about eight chunks."""
        chunk_bytes = chunk_bytes or max(32, len(payload) // 8)
        messages = [] if header is None else [pb.PushRequest(header=header)]
        start = 0 if header is None else header.offset_bytes
        messages += [
            chunk_at(payload, i, chunk_bytes) for i in range(start, len(payload), chunk_bytes)
        ]
        return await self.send_all(messages)

    async def send_all(self, messages: list[pb.PushRequest]) -> pb.PushResponse:
        return await self.fleet.stub.Push(iter(messages), timeout=PATIENCE_S)

    async def turn(self, vector: torch.Tensor | None = None, **changes: object) -> pb.Pull:
        """A step, the pull that follows, and an accepted answer to it."""
        await self.step()
        pull = await self.expect("pull")
        answer = await self.push(pull, vector, **changes)
        assert answer.outcome == ACCEPTED, answer
        return pull

    async def seed_fragment(
        self, fragment: int, vector: torch.Tensor | None = None, **changes: object
    ) -> pb.PushResponse:
        if vector is None:
            vector = vector_for(fragment, self.num_elements(fragment), 0)
        payload = bytes(get_codec("fp32").encode(np.ascontiguousarray(vector)))
        encoding = {"codec": "fp32", "num_elements": len(vector)} | changes.pop("encoding", {})
        values = {"kind": pb.PUSH_KIND_SEED, "fragment": fragment} | changes
        return await self.send(self.header(payload, **values, encoding=encoding), payload)

    async def seed(self) -> None:
        for fragment in range(self.fleet.layout.num_fragments):
            assert (await self.seed_fragment(fragment)).outcome == ACCEPTED


def chunk_at(payload: bytes, offset: int, chunk_bytes: int = 32) -> pb.PushRequest:
    data = payload[offset : offset + chunk_bytes]
    return pb.PushRequest(chunk=types_pb2.Chunk(offset_bytes=offset, data=data))
