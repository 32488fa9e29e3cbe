"""Stages a payload that travels apart from its header: in ranges, in parts, or as a relay's sum."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.layout import Range, ranges_of
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import check_encoding, check_ranges
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.shard_pushes import ShardPushes


def ranges_at_hub(engine: Engine, fragment: int) -> Sequence[Range]:
    """Returns the ranges of a fragment at the shards, or its one range without shards."""
    assert engine.layout is not None, "the core checked the fragment"
    return ranges_of(engine.layout, fragment, len(engine.fragments.addresses) or 1)


def announced_ranges(
    engine: Engine, header: pb.PushHeader, codec: str
) -> Sequence[types_pb2.Encoding]:
    """Checks the encodings in the header of an outer gradient or of a seed.

    Returns:
        The encoding of each range that will arrive on other streams, with its parts. An island's
        push to a leader without shards is one such range. Empty if the payload follows the header.

    Raises:
        DilocoError: as `check_encoding`; UNAVAILABLE while the shards do not serve.
    """
    if header.ranges:
        engine.fragments.check_serving()
        check_ranges(header, ranges_at_hub(engine, header.fragment), codec)
        return header.ranges
    size = engine.merger.num_elements(header.fragment)
    check_encoding(header.encoding, codec, header.fragment, size)
    if header.encoding.parts and engine.fragments.addresses:
        raise malformed("a push has parts but no ranges, and this synchronizer has shards")
    return [header.encoding] if header.encoding.parts else []


async def stage_ranges(
    engine: Engine, transfer: PendingPush, encodings: Sequence[types_pb2.Encoding]
) -> None:
    """Waits for staging room, then starts to receive a push's ranges in the background."""
    if transfer.room is None:
        transfer.num_holders = len(encodings)
    await wait_for_room(engine, transfer)
    if (shards := engine.fragments.shard_pushes) is not None:
        engine.spawn(_stage_at_shards(engine, shards, transfer, encodings))
    else:
        _stage_at_leader(engine, transfer, encodings[0])


def _stage_at_leader(engine: Engine, transfer: PendingPush, encoding: types_pb2.Encoding) -> None:
    """Starts to receive a push at a leader without shards, once the push has staging room."""
    key = transfer.key
    transfer.streams += 1
    if transfer.answer.done() or transfer.streams > 1:
        return
    began = engine.deps.clock()

    def progressed(num_bytes: int) -> None:
        transfer.report(ev.PushProgressed(key=key, staged_bytes=num_bytes))

    arrival = engine.arrivals.expect(key, encoding, progressed)
    transfer.answer.add_done_callback(lambda _: engine.arrivals.forget(arrival))

    async def stage() -> None:
        await arrival.ended
        seconds = engine.deps.clock() - began
        engine.rounds.codecs.observe(key.learner_id, arrival.num_received, seconds)
        try:
            with validating(engine, transfer):
                payload = await arrival.take(engine.deps.tensors_runner)
                await engine.fragments.stage(transfer, memoryview(payload))
        except DilocoError as error:
            if not transfer.answer.done():
                transfer.report(failed(key, error))

    engine.spawn(stage())


async def _stage_at_shards(
    engine: Engine,
    shards: ShardPushes,
    transfer: PendingPush,
    encodings: Sequence[types_pb2.Encoding],
) -> None:
    began = engine.deps.clock()
    key = transfer.key
    num_bytes = transfer.encoding.payload_bytes

    def progressed(staged_bytes: int) -> None:
        if transfer.answer.done():
            return
        transfer.report(ev.PushProgressed(key=key, staged_bytes=staged_bytes))
        if staged_bytes == num_bytes and not transfer.is_whole:
            transfer.is_whole = True
            hold(engine, transfer, ev.WAIT_FOR_VALIDATION)

    if await shards.validate(transfer, encodings, progressed):
        engine.rounds.codecs.observe(key.learner_id, num_bytes, engine.deps.clock() - began)


def failed(key: ev.PushKey, error: DilocoError) -> ev.PushFailed:
    """Returns the event that refuses a push."""
    return ev.PushFailed(key=key, reason=error.reason, message=error.message, refused=True)


async def wait_for_room(engine: Engine, transfer: PendingPush) -> None:
    """Waits until a push has staging room or an answer. Flow control holds its chunks back."""
    room = transfer.room
    if room is None:
        room = engine.pending_pushes.reserve(transfer)
        if not room.done():
            # A callback, because the push's clock must restart even if this stream has broken.
            room.add_done_callback(lambda _: hold(engine, transfer, ""))
            hold(engine, transfer, ev.WAIT_FOR_ROOM)
    if not room.done():
        waiting: list[asyncio.Future[Any]] = [room, transfer.answer]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)


@contextmanager
def validating(engine: Engine, transfer: PendingPush) -> Iterator[None]:
    """Stops a push's clock while its validation runs or waits behind other tensor work.

    It does so only once, or a learner could stop its clock for ever by reopening its stream.
    """
    if not transfer.is_whole:
        transfer.is_whole = True
        hold(engine, transfer, ev.WAIT_FOR_VALIDATION)
    try:
        yield
    except BaseException:
        hold(engine, transfer, "")
        raise


def hold(engine: Engine, transfer: PendingPush, cause: str) -> None:
    """Stops a push's clock for a cause, or restarts it if the cause is empty."""
    # Once the push is dropped, its key may belong to a later push.
    if not engine.closed and engine.pending_pushes.find(transfer.key) is transfer:
        transfer.report(ev.PushHeld(transfer.key, cause))
