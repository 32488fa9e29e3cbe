"""A leader's lineage, a leader that serves it on loopback, and standbys, all in this process."""

import asyncio
import contextlib
import copy
import dataclasses
import functools
from collections.abc import AsyncIterator, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import numpy as np

from benchmarks.harness.polling import until
from decoupled_diloco.codecs import chunk_messages, get_codec, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout, Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.outer.optimizers.cgad import numbers_at
from decoupled_diloco.outer.step import Rule
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import add_port, open_channel, server_options
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.raw_chunks import serialize
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import replication_pb2_grpc as rpc
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.election.authentication import Handshake, new_nonce
from synchronizer_server.replication.follower import Follower
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.replication.messages import (
    challenge_message,
    encode_entry,
    encode_tensor,
    record_message,
    run_message,
)
from synchronizer_server.replication.staging import Transfer
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import ThreadRunner
from synchronizer_server.service.switchboard import ReplicationService
from synchronizer_server.store.cut import Persisted
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.run_layout import layout_description
from tests.support.synchronizer.fake_learner import make_settings
from tests.support.synchronizer.store_in_memory import StoreInMemory

KEY = b"a key that only synchronizers hold"
SETTINGS = make_settings(num_fragments=3)
TENSORS = [
    TensorSpec(name="a", shape=(7, 4), dtype="float32"),
    TensorSpec(name="b", shape=(3,), dtype="float32"),
    TensorSpec(name="big", shape=(600, 512), dtype="float32"),  # two chunks
]
LAYOUT: Layout = build_layout(
    TENSORS, strategy=Strategy.BALANCED, num_fragments=3, overlap=SETTINGS.overlap
)
DESCRIPTION: dict[str, object] = {"layout": layout_description(LAYOUT)}

Fragments = dict[int, FragmentState]
ADAM = Rule(optimizer="cgad", numbers=numbers_at(2, 0.5, 0.8))


def claim_of(term: int, leader_id: str = "leader-1", key: bytes = KEY) -> Claim:
    claim = Claim(run_id=SETTINGS.run_id, term=term, leader_id=leader_id)
    return claim.signed_with(key)


def believes(claim: Claim) -> bool:
    return claim.run_id == SETTINGS.run_id and claim.is_signed_with(KEY)


@functools.lru_cache(maxsize=12)
def _drawn_vectors(fragment: int, term: int, global_step: int) -> np.ndarray:
    generator = np.random.default_rng([fragment, term, global_step])
    drawn = generator.standard_normal((3, LAYOUT.fragments[fragment].num_elements), np.float32)
    drawn[:, 0] = [2.0**-149, -0.0, 1e38]
    return drawn


def drawn_state(fragment: int, term: int, global_step: int) -> FragmentState:
    """Random vectors with a denormal, a negative zero and a huge value, fixed by the arguments."""
    drawn = _drawn_vectors(fragment, term, global_step).copy()
    return FragmentState(published=drawn[0], residual=drawn[1], momentum=drawn[2])


class Lineage:
    """The state that a leader has committed.

    Args:
        term: the term of the seed.
        is_fresh: whether the seed has zero residual and momentum, as a real one does.
        options: arguments of its `StoreInMemory`.

    Attributes:
        record: the newest record.
        states: its fragments.
    """

    def __init__(self, term: int = 1, *, is_fresh: bool = False, **options: Any) -> None:
        self.states = {p: drawn_state(p, term, 0) for p in range(LAYOUT.num_fragments)}
        if is_fresh:
            self.states = {p: FragmentState.seeded(x.published) for p, x in self.states.items()}
        self.record = RoundRecord(
            run_id=SETTINGS.run_id, group=0, term=term, global_step=0, fragment=None,
            versions=tuple(Version(term, 0, s.digest()) for s in self.states.values()),
            contributions=(), dropped=(), incarnations={}, shards={"a": 0}, local_steps={"a": 3},
            quorum=1, num_tokens_merged=0, tokens_merged_by_learner={},
            layout_fingerprint=LAYOUT.fingerprint,
        )  # fmt: skip
        self._open_store(**options)

    def _open_store(self, **options: Any) -> None:
        self._store = store_with(self, StoreInMemory(**options))

    def files(self) -> dict[RangeFile, Path]:
        """Returns the checkpoints and log entries of its store."""
        return self._store.files()

    def fork(self) -> Lineage:
        other = copy.copy(self)
        other.states = dict(self.states)
        other._open_store()
        return other

    def round(self, num_rounds: int = 1, adam: Rule | None = None) -> Persisted:
        """Takes more outer steps, and returns the last."""
        for _ in range(num_rounds):
            term, step = self.record.term, self.record.global_step + 1
            fragment = step % LAYOUT.num_fragments
            gradient, codec = drawn_state(fragment, term, step).published, get_codec("bf16")
            outer = OuterStep(
                gradient=codec.encode(gradient), gradient_codec=codec, update_codec=codec,
                optimizer=OuterSettings(learning_rate=0.5, momentum=0.5, nesterov=True), rule=adam,
            )  # fmt: skip
            state, _, is_taken = outer.apply(self.states[fragment])
            assert is_taken
            versions = list(self.record.versions)
            base, versions[fragment] = versions[fragment], Version(term, step, state.digest())
            checksum = checksum_of([outer.gradient])
            entry = LogEntry(base=base, result=versions[fragment], step=outer, checksum=checksum)
            self.states = self.states | {fragment: state}
            self.record = dataclasses.replace(
                self.record, global_step=step, fragment=fragment, versions=tuple(versions)
            )
            persisted = self._persist({fragment: state}, {fragment: entry})
        return persisted

    def _persist(self, fragments: Fragments, entries: Mapping[int, LogEntry]) -> Persisted:
        self._store.install(self.record, fragments, entries)
        return Persisted(cut=self._store.cut(), fragments=fragments, entries=entries)

    def take_over(self, term: int) -> Persisted:
        """Continues under another term."""
        self.record = dataclasses.replace(self.record, term=term, fragment=None)
        return self._persist(dict(self.states), {})

    def whole(self) -> Persisted:
        cut = self._store.cut()
        if cut.record != self.record:
            stored = dataclasses.replace(cut.stored, record=self.record)
            cut = dataclasses.replace(cut, stored=stored)
        return Persisted(cut=cut, fragments=dict(self.states))


def bits(fragments: Mapping[int, FragmentState]) -> dict[int, dict[str, bytes]]:
    return {
        p: {name: vector.tobytes() for name, vector in state.all_named().items()}
        for p, state in fragments.items()
    }


def assert_equal(store: DiskStore, lineage: Lineage) -> None:
    """The store holds the leader's cut, all three tensors bit for bit."""
    loaded = store.load()
    assert loaded is not None
    assert loaded[0] == lineage.record
    assert bits(loaded[1]) == bits(lineage.states)


def store_with(lineage: Lineage, store: DiskStore | None = None) -> DiskStore:
    """A store that holds a lineage's newest cut."""
    made = store if store is not None else StoreInMemory()
    made.load()
    made.open_run(DESCRIPTION)
    made.install(lineage.record, lineage.states)
    return made


def messages_of(
    claim: Claim, transfer: Transfer | Persisted, codec: str = "fp32"
) -> Iterator[pb.ReplicateResponse]:
    """A record with whole states, as a leader of release 0.1.0 sends it."""
    yield record_message(claim, transfer.record, 3 * len(transfer.fragments))
    for fragment, state in sorted(transfer.fragments.items()):
        for name, vector in state.named().items():
            header, payload = (
                encode_tensor(fragment, name, vector).header,
                get_codec(codec).encode(vector),
            )
            encoding = header.tensor.encoding
            encoding.codec, encoding.payload_bytes = codec, len(payload)
            encoding.digest = payload_digest(payload)
            yield header
            yield from chunk_messages(pb.ReplicateResponse, payload)


def logged_messages(persisted: Persisted) -> list[pb.ReplicateResponse]:
    """A round of term 1 as its log entry."""
    ((fragment, entry),) = persisted.entries.items()
    record = record_message(claim_of(1), persisted.record, 1)
    return [record, *encode_entry(fragment, entry).messages()]


def stream_of(lineage: Lineage, term: int = 1) -> list[pb.ReplicateResponse]:
    """All that an empty standby gets of a cut."""
    claim = claim_of(term)
    run = run_message(claim, DESCRIPTION, SETTINGS, proof=b"")
    return [run, *messages_of(claim, lineage.whole())]


@dataclass
class Heard:
    """Records the events that the leader's core would receive.

    Attributes:
        log: ("connected" | "acked" | "lost", standby id, ...).
        claims: the claims in the hellos.
        progress: the byte counts of progress reports.
    """

    log: list[tuple[object, ...]] = field(default_factory=list)
    claims: list[Claim] = field(default_factory=list)
    progress: list[int] = field(default_factory=list)

    def connected(self, standby_id: str) -> None:
        self.log.append(("connected", standby_id))

    def acked(self, standby_id: str, term: int, global_step: int) -> None:
        self.log.append(("acked", standby_id, term, global_step))

    def progressed(self, standby_id: str, received_bytes: int) -> None:
        self.progress.append(received_bytes)

    def lost(self, standby_id: str) -> None:
        self.log.append(("lost", standby_id))

    def believe(self, claim: Claim) -> bool:
        self.claims.append(claim)
        return believes(claim)

    def has_acked(self, standby_id: str, record: RoundRecord) -> bool:
        return ("acked", standby_id, record.term, record.global_step) in self.log


@dataclass
class Led:
    """A leader on loopback.

    Attributes:
        leader: serves standbys; a test may put the next term's here, or None.
        heard: the recorded events.
        address: where.
    """

    leader: ReplicationLeader | None
    heard: Heard
    address: str
    runner: ThreadRunner

    def next_leader(self, term: int, settings: RunSettings = SETTINGS) -> ReplicationLeader:
        self.leader = ReplicationLeader(
            claim_of(term),
            settings,
            events=self.heard,
            heard=self.heard.believe,
            key=KEY,
            runner=self.runner,
            refusals=Refusals(),
        )
        return self.leader

    def send(self, persisted: Persisted) -> None:
        assert self.leader is not None
        self.leader.send(persisted)


class _RawChunks(grpc.aio.ServerInterceptor):
    """Serializes raw chunks, as a synchronizer's `Guard` does."""

    async def intercept_service(self, continuation: Any, details: Any) -> Any:
        handler = await continuation(details)
        return handler and handler._replace(response_serializer=serialize)


@contextlib.asynccontextmanager
async def serve(servicer: rpc.ReplicationServiceServicer) -> AsyncIterator[str]:
    server = grpc.aio.server(options=server_options(), interceptors=[_RawChunks()])
    rpc.add_ReplicationServiceServicer_to_server(servicer, server)
    port = add_port(server, "127.0.0.1:0")
    await server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await server.stop(None)


@contextlib.asynccontextmanager
async def leading(
    lineage: Lineage | None = None, *, term: int = 1, settings: RunSettings = SETTINGS
) -> AsyncIterator[Led]:
    """A leader that has committed a lineage, or nothing yet."""
    runner = ThreadRunner("replication")
    led = Led(None, Heard(), "", runner)
    leader = led.next_leader(term, settings)
    if lineage is not None:
        leader.describe(DESCRIPTION)
        led.send(lineage.whole())

    def leader() -> ReplicationLeader:
        if led.leader is None:
            raise DilocoError(Reason.NOT_LEADING, "leader-2 leads; ask there")
        return led.leader

    async with serve(ReplicationService(leader)) as led.address:
        try:
            yield led
        finally:
            runner.close()


class Scripted(rpc.ReplicationServiceServicer):
    """A leader that proves its key, sends scripted messages and then waits.

    Args:
        streams: the messages of each stream in turn, after challenge and hello.
        waits: False where it ends the stream instead.
        claim: its claim in the challenge.
        key: what it signs with.
        speaks: the oldest and newest protocol versions that it announces; ours by default.
    """

    def __init__(
        self, *streams: Iterable[pb.ReplicateResponse], waits: bool = True,
        claim: Claim | None = None, key: bytes = KEY, speaks: tuple[int, int] | None = None,
    ) -> None:  # fmt: skip
        self._streams = iter(streams)
        self._waits = waits
        self._claim = claim if claim is not None else claim_of(1)
        self._key = key
        self._speaks = speaks
        self.hellos: list[pb.ReplicateHello] = []
        self.acks: list[tuple[int, int]] = []

    async def Replicate(self, request_iterator: Any, context: Any) -> Any:  # noqa: N802
        del context
        nonce = new_nonce()
        opening = challenge_message(self._claim, nonce)
        if self._speaks is not None:
            opening.challenge.protocol_version = self._speaks[0]
            opening.challenge.newest_protocol_version = self._speaks[1]
        yield opening
        greeting: pb.ReplicateHello = (await anext(request_iterator)).hello
        self.hellos.append(greeting)
        handshake = Handshake(
            claim=self._claim, standby_id=greeting.standby_id, leader_nonce=nonce,
            standby_nonce=greeting.nonce,
        )  # fmt: skip
        for message in next(self._streams):
            if message.WhichOneof("kind") == "run":
                message.run.proof = handshake.signature("leader", self._key)
            yield message
        while self._waits:
            request = await anext(request_iterator, None)
            if request is None:
                return
            if request.HasField("ack"):
                self.acks.append((request.ack.term, request.ack.global_step))


class Standby:
    """A follower with its store, that dials again whenever it is cut off.

    Attributes:
        follower: the follower.
        store: its store.
        errors: what ended its streams.
    """

    def __init__(
        self, store: DiskStore | None = None, *, standby_id: str = "standby-1",
        settings: RunSettings = SETTINGS,
    ) -> None:  # fmt: skip
        self.store = store if store is not None else StoreInMemory()
        self.standby_id = standby_id
        self.runner = ThreadRunner(standby_id)
        self.follower = Follower(
            self.store, self.runner, settings, standby_id=standby_id, heard=believes, key=KEY
        )
        self.errors: list[DilocoError] = []

    async def follow_once(self, address: str, highest: Claim | None = None) -> DilocoError:
        """Follows until something ends it."""
        try:
            await self.follower.follow(address, highest)
        except DilocoError as error:
            self.errors.append(error)
            return error
        raise AssertionError("follow returned")

    async def _again_and_again(self, address: str) -> None:
        while True:
            await self.follow_once(address)
            await asyncio.sleep(0.01)

    @contextlib.asynccontextmanager
    async def following(self, address: str) -> AsyncIterator[Standby]:
        task = asyncio.create_task(self._again_and_again(address))
        try:
            yield self
        finally:
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
            self.runner.close()

    async def has(self, lineage: Lineage) -> None:
        """Waits until the lineage's newest record is persisted here."""
        record = lineage.record
        await until(lambda: self.follower.persisted == (record.term, record.global_step))
        assert_equal(self.store, lineage)


@contextlib.asynccontextmanager
async def raw_stream(
    address: str, *requests: pb.ReplicateRequest, key: bytes = KEY
) -> AsyncIterator[Any]:
    """A hand-made standby's call, after the challenge; hellos without a proof are signed."""
    channel = open_channel(address, "test")
    try:
        call = rpc.ReplicationServiceStub(channel).Replicate()
        first = await call.read()
        for request in requests:
            due = pb.ReplicateRequest()
            due.CopyFrom(request)
            if due.WhichOneof("kind") == "hello" and not due.hello.proof:
                due.hello.MergeFrom(signed(due.hello, first.challenge, key))
            await call.write(due)
        yield call
    finally:
        await channel.close()


def signed(
    greeting: pb.ReplicateHello, challenge: pb.ReplicateChallenge, key: bytes = KEY
) -> pb.ReplicateHello:
    """Returns a function that signs a hello in answer to a challenge."""
    handshake = Handshake(
        claim=claim_from(challenge.claim),
        standby_id=greeting.standby_id,
        leader_nonce=challenge.nonce,
        standby_nonce=new_nonce(),
    )
    return pb.ReplicateHello(
        nonce=handshake.standby_nonce, proof=handshake.signature("standby", key) if key else b""
    )


def hello(**changes: object) -> pb.ReplicateRequest:
    values: dict[str, Any] = {"run_id": SETTINGS.run_id, "standby_id": "standby-1"}
    values["protocol_version"] = PROTOCOL_VERSION
    return pb.ReplicateRequest(hello=pb.ReplicateHello(**(values | changes)))
