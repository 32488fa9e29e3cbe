"""Acts as a shard's synchronizer, and mutates the commands and calls of a valid session.

A synchronizer may change anything in its shard. The shard must still answer or refuse every
message, store no damaged checkpoint, and keep nothing of a session that has ended.
"""

import asyncio
import contextlib
import dataclasses
import json
import random
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

import grpc.aio
import numpy as np
from google.protobuf.message import Message

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share, TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.recipes import CLASSIC, FAST
from decoupled_diloco.rpc.channel import error_from_rpc, open_channel, parse_address
from decoupled_diloco.rpc.range_updates import range_request
from decoupled_diloco.rpc.wire import held_to, version_to
from decoupled_diloco.storage.range_files import Position, RangeFile, encode_checkpoint
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from decoupled_diloco.values.versions import DIGEST_BYTES, Version
from learner_client.sync.push_messages import encode
from synchronizer_server.node.shard import ShardProcess
from synchronizer_server.settings import ServerSettings
from synchronizer_server.shards.session import Shard
from synchronizer_server.shards.store import ShardStore
from synchronizer_server.shards.transfer import Outgoing
from synchronizer_server.store.range_log import RangeLog
from synchronizer_server.store.run_layout import layout_description
from tests.simulation.harness.memory_volume import MemoryVolume
from tests.support.fuzz.batches import Counts, FaultError
from tests.support.fuzz.calls import HUNG, OK, exchange, path_of, patiently
from tests.support.fuzz.mutate import Mutator, decoded
from tests.support.rpcs import RPCS
from tests.support.run_settings import run_settings
from tests.support.synchronizer.fake_learner import chunk_at
from tests.support.synchronizer.store_faults import at_once

SHARD_METHODS: Final = {
    x.name: x for x in RPCS if x.containing_service.name in {"ShardService", "SynchronizerService"}
}
"""Every RPC that a shard serves or redirects, by name."""

SHARE: Final = Share(0, 2)
"""Every fragment is below one slab, so this shard holds the even ones whole, and no odd one."""

_TENSORS: Final = [TensorSpec(name=f"w{i}", shape=(4, 24), dtype="float32") for i in range(6)]
_REDIRECTED: Final = sorted(
    set(SHARD_METHODS)
    - {"Control", "Read", "Write", "Push", "Watch", "FetchRange", "OfferStripes", "OpenStripe"}
)
_WITH_RESULT: Final = ("hello", "prepare", "load", "check")


class Step(NamedTuple):
    """One command on the control stream, or one call of another RPC."""

    rpc: str
    messages: list[Message]


def version_at(global_step: int) -> Version:
    """Returns a version of term 1. Only a synchronizer can verify its digest."""
    return Version(1, global_step, bytes([global_step]) * DIGEST_BYTES)


def checkpoint_messages(file: RangeFile, num_elements: int) -> list[Message]:
    """Returns the messages of a valid Write."""
    parts = encode_checkpoint(file, FragmentState.seeded(np.ones(num_elements, np.float32)))
    header, content = Outgoing.of(file, parts).header, b"".join(parts)
    return [pb.WriteRequest(file=header), pb.WriteRequest(chunk=types_pb2.Chunk(data=content))]


class Script:
    """A valid session: a seed, merged and skipped rounds, a rollback, and every kind of read.

    Args:
        rng: draws the run's settings and its vectors.
        address: the shard's address, from which it also copies.
    """

    def __init__(self, rng: random.Random, address: str) -> None:
        self._address, self._number = address, 0
        self._vectors = np.random.default_rng(rng.getrandbits(32))
        self._redirected = rng.choice(_REDIRECTED)
        usual = run_settings(recipe=rng.choice((FAST, CLASSIC)))
        self._settings = run_settings(
            recipe=usual.recipe,
            num_fragments=3, strategy="balanced", overlap=1, push_floor_s=0.05, push_timeout_s=0.05,
            codec_up=rng.choice(("fp32", "bf16", "int4")),
            granularity=rng.choice(("tensor", "row")),
            merge=rng.choice(("rescaled", "rda", "average")),
            outer_optimizer=rng.choice((usual.outer_optimizer, "heloco")),
        )  # fmt: skip
        self._layout = layout_in(self._settings, _TENSORS)
        self._size = self._layout.fragments[0].num_elements

    def steps(self) -> Iterator[Step]:
        """Yields the steps. An `AddRange` lacks its squares, which only the shard's result has."""
        hello = pb.ShardHello(
            run_id=self._settings.run_id, process_id="a", shard=SHARE.shard,
            num_shards=SHARE.num_shards, timeout_seconds=60.0, store_id="b",
            group_id="a/1", addresses=[self._address] * SHARE.num_shards,
        )  # fmt: skip
        yield self._command(hello=hello)
        description = json.dumps({"layout": layout_description(self._layout)})
        settings = json.dumps(dataclasses.asdict(self._settings))
        yield self._command(
            run=pb.ShardRun(description_json=description, settings_json=settings, term=1)
        )
        file = RangeFile(SHARE, 2, Position(1, 0), is_entry=False)
        yield Step("Write", checkpoint_messages(file, self._size))
        yield from self._push(0, "a")
        yield self._command(prepare=pb.PrepareRange(seed=self._number))
        yield self._commit({0: version_at(0), 2: version_at(0)})
        yield from self._round(1, None)
        yield from self._round(
            2, pb.AddRange(base=version_to(version_at(0)), base_is_previous=True)
        )
        yield from self._round(3, pb.AddRange(base=version_to(version_at(0))))
        yield from self._reads()
        yield from self._push(4, "a")
        yield self._command(forget=self._number)
        yield self._command(prepare=pb.PrepareRange(global_step=4, skip=True))
        yield self._command(
            prepare=pb.PrepareRange(global_step=4, roll_back_to=version_to(version_at(2)))
        )
        yield self._commit({0: version_at(4)})
        copied = held_to({0: version_at(0)})
        yield self._command(load=pb.LoadVersions(versions=copied, source=self._address))

    def _command(self, **kind: object) -> Step:
        self._number += 1
        return Step("Control", [pb.ControlRequest(number=self._number, **kind)])

    def _commit(self, versions: dict[int, Version]) -> Step:
        pinned = held_to({0: version_at(0)})
        order = pb.LoadVersions(versions=held_to(versions), is_committed=True, pinned=pinned)
        return self._command(load=order)

    def _push(self, global_step: int, learner_id: str) -> Iterator[Step]:
        vector = self._vectors.standard_normal(self._size, dtype=np.float32)
        codec = self._settings.codec_up if global_step else "fp32"
        encoding, payload = encode(vector, codec)
        order = pb.ExpectRange(learner_id=learner_id, global_step=global_step, encoding=encoding)
        yield self._command(expect=order)
        header = synchronizer_pb2.PushHeader(kind=synchronizer_pb2.PUSH_KIND_RANGE)
        chunks = (chunk_at(bytes(payload), at, 256) for at in range(0, len(payload), 256))
        yield Step("Push", [synchronizer_pb2.PushRequest(header=header), *chunks])

    def _round(self, global_step: int, stale: pb.AddRange | None) -> Iterator[Step]:
        for learner_id, order in (("a", pb.AddRange()), ("b", stale or pb.AddRange())):
            yield from self._push(global_step, learner_id)
            order.push, order.weight = self._number, 2.0
            yield self._command(add=order)
        yield self._command(prepare=pb.PrepareRange(global_step=global_step, compress=True))
        yield self._commit({0: version_at(global_step)})

    def _reads(self) -> Iterator[Step]:
        older, newest = version_at(2), version_at(3)
        yield self._command(check=held_to({0: older})[0])
        for held, version in ((None, older), (version_to(older), newest)):
            run_id, wanted = self._settings.run_id, version_to(version)
            yield Step("Read", [pb.ReadRequest(run_id=run_id, version=wanted, held=held)])
        for base in (None, older):
            part = SHARE.range_of(self._layout, 0)
            yield Step("FetchRange", [range_request("a", 0, part.shard, base, newest)])
        yield Step(self._redirected, [])


class Session:
    """Sends steps to a shard, and answers its requests for squares.

    Args:
        channel: leads to the shard.
        mutator: mutates the steps that `play` is asked to.
        counts: receives the counts.

    Attributes:
        codes: the outcome of every call, and of every command that has a result.
        sent: descriptions of the mutated steps.
    """

    def __init__(self, channel: grpc.aio.Channel, mutator: Mutator, counts: Counts) -> None:
        self._channel, self._mutator, self._counts = channel, mutator, counts
        self.codes: list[tuple[str, str]] = []
        self.sent: list[str] = []
        self._outbox: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._results: dict[int, pb.ControlResponse] = {}
        self._changed = asyncio.Event()
        self._expected = pb.ControlRequest()
        self._mutates_squares = self._has_ended = False

    async def play(self, steps: list[Step], mutated: set[int], *, mutates_squares: bool) -> None:
        """Sends steps until the shard ends the control stream. Raises TimeoutError if it hangs."""
        self._mutates_squares = mutates_squares
        call = self._channel.stream_stream(path_of(SHARD_METHODS["Control"]))(self._requests())
        reading = asyncio.ensure_future(self._read(call))
        try:
            for index, step in enumerate(steps):
                if not self._has_ended:
                    await self._take(self._completed(step), is_mutated=index in mutated)
            self._outbox.put_nowait(None)
            await self._until(lambda: False)
            await reading
        finally:
            call.cancel()
            reading.cancel()

    def _completed(self, step: Step) -> Step:
        """Fits a step to the newest `ExpectRange`, so that a mutated one takes effect."""
        if not step.messages:
            return step
        first, order = type(step.messages[0])(), self._expected.expect
        first.CopyFrom(step.messages[0])
        if step.rpc == "Push":
            key = {field.name: value for field, value in order.ListFields()}
            first.header.MergeFrom(synchronizer_pb2.PushHeader(**key))
        elif step.rpc == "Control" and first.HasField("add"):
            result = self._results.get(self._expected.number, pb.ControlResponse())
            first.add.squares.CopyFrom(result.squares)
        return Step(step.rpc, [first, *step.messages[1:]])

    async def _take(self, step: Step, *, is_mutated: bool) -> None:
        messages = [x.SerializeToString() for x in step.messages]
        if is_mutated and messages:
            messages = self._mutator.sequence(step.messages)
            self.sent.append(f"{step.rpc} {' '.join(x.hex()[:600] for x in messages)}")
        self._counts.messages[step.rpc] += max(len(messages), 1)
        if step.rpc == "Control":
            for data in messages:
                await self._command(data)
            return
        answer = await exchange(self._channel, SHARD_METHODS[step.rpc], messages, ends=True)
        self._record(step.rpc, answer.code)
        if step.rpc == "Push" and answer.code == OK:
            await self._result_of(self._expected)

    async def _command(self, data: bytes) -> None:
        self._outbox.put_nowait(data)
        request = decoded(pb.ControlRequest, data) or pb.ControlRequest()
        if request.HasField("expect"):
            self._expected = request
        elif request.WhichOneof("kind") in _WITH_RESULT:
            await self._result_of(request)

    async def _result_of(self, request: pb.ControlRequest) -> None:
        await self._until(lambda: not request.number or request.number in self._results)

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Waits for a condition, or for the end of the control stream."""
        while not (condition() or self._has_ended):
            self._changed.clear()
            await patiently(self._changed.wait())

    async def _requests(self) -> AsyncIterator[bytes]:
        while (data := await self._outbox.get()) is not None:
            yield data

    async def _read(self, call: AsyncIterator[bytes]) -> None:
        try:
            async for data in call:
                response = pb.ControlResponse.FromString(data)
                if response.number:
                    self._results[response.number] = response
                    self._record("Control", response.reason or OK)
                    self._changed.set()
                elif response.HasField("squares") and response.squares.global_step:
                    self._answer(pb.ControlRequest(squares=response.squares))
        except grpc.aio.AioRpcError as error:
            self._record("Control", str(error_from_rpc(error).reason))
        finally:
            self._has_ended = True
            self._changed.set()

    def _answer(self, squares: pb.ControlRequest) -> None:
        self._counts.messages["Control"] += 1
        if self._mutates_squares:
            self._outbox.put_nowait(data := self._mutator.message(squares))
            self.sent.append(f"Control {data.hex()[:600]}")
            if (decoded(pb.ControlRequest, data) or pb.ControlRequest()).HasField("squares"):
                return
        self._outbox.put_nowait(squares.SerializeToString())

    def _record(self, rpc: str, code: str) -> None:
        self.codes.append((rpc, code))
        self._counts.answers[rpc, code] += 1


@dataclasses.dataclass(frozen=True)
class Target:
    """A shard in this process, which starts every session with an empty store."""

    shard: Shard
    address: str
    channel: grpc.aio.Channel

    async def play(
        self,
        steps: list[Step],
        session: Session,
        mutated: set[int] = frozenset(),
        *,
        mutates_squares: bool = False,
    ) -> None:
        """Runs one session. Raises FaultError."""
        store = ShardStore(MemoryVolume().root, at_once, checkpoint_every=2)
        self.shard.store, self.shard.ranges = store, None
        try:
            await session.play(steps, mutated, mutates_squares=mutates_squares)
            await until(lambda: self.shard.session is None)
        except TimeoutError:
            raise FaultError("a command got no result, or the session did not end") from None
        if wrong := [x for x in session.codes if x[1] in {HUNG, str(Reason.INTERNAL)}]:
            raise FaultError(f"calls ended with {wrong}")
        await self.shard.workers.store.submit(lambda: _check_files(store.log))


def _check_files(log: RangeLog) -> None:
    log.reload()
    for file in log.paths():
        try:
            if not file.is_entry:
                log.rebuild(file)
        except DilocoError as error:
            if error.reason is not Reason.STORE_LOST:  # else it has just been pruned
                raise FaultError(error.message) from error


@contextlib.asynccontextmanager
async def commanded_shard(folder: Path) -> AsyncIterator[Target]:
    """Starts a shard that has no synchronizer."""
    settings = ServerSettings(address="127.0.0.1:0", store=folder, checkpoint_every=2)
    process = ShardProcess(settings)
    address = f"127.0.0.1:{process.port}"

    def dial(source: str) -> grpc.aio.Channel:
        parse_address(source)
        return open_channel(address, "copy")  # a mutated address must never be dialed

    process.shard.dial, running = dial, asyncio.ensure_future(process.run())
    try:
        async with open_channel(address, "fuzz") as channel:
            await channel.channel_ready()
            yield Target(process.shard, address, channel)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def fuzz_session(target: Target, rng: random.Random, counts: Counts) -> None:
    """Runs a session in which some steps are mutated, left out, repeated or swapped.

    Raises:
        FaultError: with the mutated messages.
    """
    steps, mutator = list(Script(rng, target.address).steps()), Mutator(rng)
    mutator.words = ("a", "b", "fp32", "int4", "auto", "[]", '{"layout": 1}', '{"quorum": "1"}')
    mutator.numbers, mutator.digests = range(12), [version_at(x).digest for x in range(5)]
    for _ in range(rng.choice((0, 0, 0, 1, 2))):
        step = steps[at := rng.randrange(len(steps))]
        if rng.random() < 0.7:
            del steps[at]
        if rng.random() < 0.7:
            steps.insert(rng.randrange(len(steps)), step)
    # Most mutated commands end the session, so all calls before one are mutated more often.
    mutated = {rng.randrange(len(steps))}
    mutated |= {i for i, x in enumerate(steps) if x.rpc in {"Read", "FetchRange"}}
    session = Session(target.channel, mutator, counts)
    try:
        await target.play(steps, session, mutated, mutates_squares=rng.random() < 0.05)
    except FaultError as fault:
        raise FaultError("\n".join([str(fault), *session.sent])) from fault
