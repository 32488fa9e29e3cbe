"""Stages a push, passes it to the core and waits for the core's decision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import check_count, malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import (
    admit,
    check_encoding,
    chunk_of,
    read_within,
    receive,
    resumption,
    seed_deadline,
    seed_progressed,
    stager_for,
)
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.leader.engine import Engine


async def handle_push(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Handles the chunks that follow a push's header, and returns the push's outcome."""
    if header.kind == pb.PUSH_KIND_SEED:
        return await _push_seed(engine, key, header, requests)
    is_kept = engine.fragments.is_kept(key.global_step)
    response = await _push_outer_gradient(engine, key, header, requests)
    # A learner cannot undo an acceptance, so that waits until the round's sum is safe.
    is_accepted = response.outcome == pb.PUSH_OUTCOME_ACCEPTED
    if not is_accepted or await asyncio.shield(is_kept):
        return response
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_DROPPED,
        reason=SUM_LOST.reason,
        message=SUM_LOST.message,
        clock=response.clock,
    )


async def _push_outer_gradient(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    try:
        opened = _opened(engine, key, header)
    except DilocoError as error:
        if engine.core.state.roster.current(key.learner_id, key.incarnation) is not None:
            engine.handle(_failed(key, error))  # so that the round stops waiting for this push
        raise
    transfer = engine.pending_pushes.take(key, header.encoding)
    if engine.deps.tape is not None:
        engine.deps.tape.on_trace(key.learner_id, key.incarnation, header.trace)
    engine.handle(opened)
    engine.snapshots.on_clock(key.learner_id, key.incarnation, header.clock)
    if transfer.answer.done():
        return await _answer_of(transfer)
    try:
        if not await _stage(engine, transfer, header, requests):
            return resumption(transfer, engine.clock_message())
    except DilocoError as error:
        if error.reason is Reason.OFFSET_MISMATCH:
            return resumption(transfer, engine.clock_message())
        if not transfer.answer.done():
            engine.handle(_failed(key, error))
    return await _answer_of(transfer)


async def _answer_of(transfer: PendingPush) -> pb.PushResponse:
    # Shielded, because other streams of this push may wait for the same answer.
    return await asyncio.shield(transfer.answer)


def _opened(engine: Engine, key: PushKey, header: pb.PushHeader) -> ev.PushOpened:
    return ev.PushOpened(
        key=key,
        term=header.term,
        base=engine.updates.resolve(key.fragment, version_from(header.base)),
        local_step=check_count(header.local_step, "a local step"),
        num_tokens=header.num_tokens,
        num_steps=header.num_steps,
        has_feedback=header.has_feedback,
    )


def _failed(key: PushKey, error: DilocoError) -> ev.PushFailed:
    return ev.PushFailed(key=key, reason=error.reason, message=error.message, refused=True)


async def _stage(
    engine: Engine,
    transfer: PendingPush,
    header: pb.PushHeader,
    requests: AsyncIterator[pb.PushRequest],
) -> bool:
    """Receives and decodes a payload, and notifies the core.

    Returns False if the learner must send the rest again. A stream that ends early is not an error,
    because a broken connection looks the same.

    Raises:
        DilocoError: the push is invalid.
    """
    if header.encoding != transfer.encoding:
        raise malformed("a push was resumed with a different payload")
    if header.frozen_pieces:
        assert engine.layout is not None, "the core checked the fragment"
        if max(header.frozen_pieces) >= len(engine.layout.fragments[header.fragment].pieces):
            raise malformed("a push names a frozen piece that its fragment does not have")
        transfer.frozen = frozenset(header.frozen_pieces)

    def progressed(num_bytes: int) -> None:
        engine.handle(ev.PushProgressed(key=transfer.key, staged_bytes=num_bytes))

    if header.ranges:
        await _stage_at_shards(engine, transfer, header)
        return True
    if header.encoding.parts:
        await _stage_parts(engine, transfer)
        return True
    if transfer.stager is None:
        _check_encoding(engine, transfer)
        await _wait_for_room(engine, transfer)
        if transfer.answer.done():
            return True
        transfer.stager = transfer.stager or stager_for(transfer.encoding)
    if header.offset_bytes != transfer.stager.num_bytes:
        return False
    stager, began = transfer.stager, engine.deps.clock()
    num_before = stager.num_received
    try:
        streams = engine.striped_pushes.receiving(transfer.key, header, stager, requests)
        with streams as (chunks, is_striped):
            is_newest = await receive(transfer, chunks, progressed, in_any_order=is_striped)
    finally:  # abandoned pushes are measured too, since they reveal a link that became slow
        num_bytes, seconds = stager.num_received - num_before, engine.deps.clock() - began
        engine.rounds.codecs.observe(transfer.key.learner_id, num_bytes, seconds)
    if transfer.answer.done():
        return True
    if not is_newest or transfer.stager.num_bytes < transfer.encoding.payload_bytes:
        return False
    payload = transfer.stager.finish()
    with _validating(engine, transfer):
        await engine.fragments.stage(transfer, payload)
    return True


def _check_encoding(engine: Engine, transfer: PendingPush) -> None:
    assert engine.layout is not None, "the core checked the fragment"
    fragment, codec_name = transfer.key.fragment, engine.deps.settings.codec_up
    size = engine.layout.fragments[fragment].num_elements
    check_encoding(transfer.encoding, codec_name, fragment, size)


async def _stage_parts(engine: Engine, transfer: PendingPush) -> None:
    """Lets the parts of a push arrive on their own streams. That goes on if this stream breaks."""
    arrivals, key = engine.fragments.arrivals, transfer.key
    _check_encoding(engine, transfer)
    await _wait_for_room(engine, transfer)
    transfer.streams += 1
    if transfer.answer.done() or transfer.streams > 1:
        return
    began = engine.deps.clock()

    def progressed(num_bytes: int) -> None:
        engine.handle(ev.PushProgressed(key=key, staged_bytes=num_bytes))

    arrival = arrivals.expect(key, transfer.encoding, progressed)
    transfer.answer.add_done_callback(lambda _: arrivals.forget(arrival))

    async def stage() -> None:
        await arrival.ended
        seconds = engine.deps.clock() - began
        engine.rounds.codecs.observe(key.learner_id, arrival.num_received, seconds)
        try:
            with _validating(engine, transfer):
                payload = await arrival.take(engine.deps.tensors_runner)
                await engine.fragments.stage(transfer, memoryview(payload))
        except DilocoError as error:
            if not transfer.answer.done():
                engine.handle(_failed(key, error))

    engine.spawn(stage())


async def _stage_at_shards(engine: Engine, transfer: PendingPush, header: pb.PushHeader) -> None:
    """Lets the shards receive the ranges of a push. That goes on if this stream breaks."""
    engine.fragments.ranges.check(header, engine.deps.settings.codec_up)
    if transfer.room is None:
        transfer.num_holders = len(header.ranges)
    await _wait_for_room(engine, transfer)
    began, key, num_bytes = engine.deps.clock(), transfer.key, transfer.encoding.payload_bytes

    def progressed(staged_bytes: int) -> None:
        if transfer.answer.done():
            return
        engine.handle(ev.PushProgressed(key=key, staged_bytes=staged_bytes))
        if staged_bytes == num_bytes and not transfer.is_whole:
            transfer.is_whole = True
            _hold(engine, transfer, ev.WAIT_FOR_VALIDATION)

    async def validate() -> None:
        if await engine.fragments.ranges.validate(transfer, header.ranges, progressed):
            engine.rounds.codecs.observe(key.learner_id, num_bytes, engine.deps.clock() - began)

    engine.spawn(validate())


async def _wait_for_room(engine: Engine, transfer: PendingPush) -> None:
    """Waits until a push has staging room or an answer. Flow control holds its chunks back."""
    room = transfer.room
    if room is None:
        room = engine.pending_pushes.reserve(transfer)
        if not room.done():
            # A callback, because the push's clock must restart even if this stream has broken.
            room.add_done_callback(lambda _: _hold(engine, transfer, ""))
            _hold(engine, transfer, ev.WAIT_FOR_ROOM)
    if not room.done():
        waiting: list[asyncio.Future[Any]] = [room, transfer.answer]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)


@contextmanager
def _validating(engine: Engine, transfer: PendingPush) -> Iterator[None]:
    """Stops a push's clock while its validation runs or waits behind other tensor work.

    It does so only once, or a learner could stop its clock for ever by reopening its stream.
    """
    if not transfer.is_whole:
        transfer.is_whole = True
        _hold(engine, transfer, ev.WAIT_FOR_VALIDATION)
    try:
        yield
    except BaseException:
        _hold(engine, transfer, "")
        raise


def _hold(engine: Engine, transfer: PendingPush, cause: str) -> None:
    # Once the push is dropped, its key may belong to a later push.
    if not engine.closed and engine.pending_pushes.find(transfer.key) is transfer:
        engine.handle(ev.PushHeld(transfer.key, cause))


def _admit_seed(engine: Engine, key: PushKey, encoding: types_pb2.Encoding) -> None:
    assert engine.layout is not None, "the core checked the fragment"
    try:
        admit(engine.pending_pushes, engine.layout, key, encoding, FULL_CODEC)
    except DilocoError as error:
        if error.reason is Reason.OUT_OF_MEMORY_BUDGET:
            engine.deps.refusals.refused("Push", error, key.learner_id)
        raise


async def _push_seed(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    refusal = engine.core.seed_refusal(key.learner_id, key.incarnation, key.fragment)
    if refusal is not None:
        return _seed_answer(engine, refusal, "this learner was not asked for the initial weights")
    try:
        await _receive_seed(engine, key._replace(global_step=0), header, requests)
    except DilocoError as error:
        if error.reason in (Reason.OUT_OF_MEMORY_BUDGET, Reason.UNAVAILABLE):
            raise
        return _seed_answer(engine, error.reason, error.message)
    refusal = engine.core.seed_refusal(key.learner_id, key.incarnation, key.fragment)
    if refusal is not None:
        return _seed_answer(engine, refusal, "another learner is now uploading the initial weights")
    engine.handle(
        ev.SeedStaged(learner_id=key.learner_id, incarnation=key.incarnation, fragment=key.fragment)
    )
    return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED, clock=engine.clock_message())


async def _receive_seed(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> None:
    """Receives and stages a fragment of the seed.

    Raises:
        DilocoError: the payload is invalid or stalls.
    """
    if header.ranges:
        engine.fragments.ranges.check(header, FULL_CODEC)
        await engine.fragments.ranges.store_seed(key, header.ranges)
        return
    _admit_seed(engine, key, header.encoding)
    with engine.pending_pushes.set_aside(key.learner_id, header.encoding.payload_bytes):
        if header.encoding.parts:
            payload = await _seed_parts(engine, key, header.encoding)
        else:
            payload = await _seed_payload(engine, key, header, requests)
        await engine.fragments.stage_seed(key, payload)


async def _seed_payload(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> memoryview:
    stager = stager_for(header.encoding)
    with engine.striped_pushes.receiving(key, header, stager, requests) as (chunks, is_striped):
        iterator, limit_s = aiter(chunks), engine.deps.settings.push_timeout_s
        while (request := await read_within(iterator, limit_s)) is not None:
            chunk = chunk_of(request)
            (stager.place if is_striped else stager.add)(chunk.offset_bytes, chunk.data)
            engine.handle(seed_progressed(key, stager.num_received))
    return stager.finish()


async def _seed_parts(engine: Engine, key: PushKey, encoding: types_pb2.Encoding) -> memoryview:
    arrivals = engine.fragments.arrivals
    async with seed_deadline(key, engine.deps.settings.push_timeout_s, engine.handle) as progressed:
        arrival = arrivals.expect(key, encoding, progressed)
        try:
            await asyncio.shield(arrival.ended)
        finally:
            arrivals.forget(arrival)
    return memoryview(await arrival.take(engine.deps.tensors_runner))


def _seed_answer(engine: Engine, reason: Reason, message: str) -> pb.PushResponse:
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_REFUSED,
        reason=str(reason),
        message=message,
        clock=engine.clock_message(),
    )
