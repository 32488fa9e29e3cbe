"""Stages a push, passes it to the core and waits for the core's decision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from decoupled_diloco.codecs import Stager
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.wire import check_count, malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.fragments.merger import Staged
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import (
    check_encoding,
    chunk_of,
    new_stager,
    read_within,
    receive,
    resumption,
    stager_for,
)
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current
from synchronizer_server.leader.shard_pushes import (
    check_ranges,
    cut_payload,
    store_seed,
    validate_ranges,
)
from synchronizer_server.rpc.stripes import MergedPush


async def handle_push(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Handles the chunks that follow a push's header, and returns the push's outcome."""
    if header.kind == pb.PUSH_KIND_SEED:
        return await _push_seed(engine, key, header, requests)
    outcome = None if engine.shards is None else engine.shards.outcome(key.global_step)
    response = await _push_outer_gradient(engine, key, header, requests)
    return response if outcome is None else await _await_log(response, outcome)


async def handle_stripe(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Passes a stripe's chunks to its push. They are not read before that has staging room.

    Raises:
        DilocoError: FENCED or UNKNOWN_LEARNER.
    """
    require_current(engine, key.learner_id, key.incarnation)
    limit_s = engine.deps.settings.push_timeout_s
    merged = await engine.striped_pushes.find((key, header.transfer_id), limit_s)
    if merged is not None and await merged.add(requests):
        return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED)
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_DROPPED,
        reason=str(Reason.NOT_ASKED),
        message="the push of this stripe is not being received; send the chunks on its main stream",
    )


@contextmanager
def _with_stripes(
    engine: Engine,
    key: PushKey,
    header: pb.PushHeader,
    stager: Stager,
    requests: AsyncIterator[pb.PushRequest],
) -> Iterator[tuple[AsyncIterator[pb.PushRequest], bool]]:
    """Provides the messages of all streams of a push, and whether they may come in any order."""
    # A single stream that resumes a striped push fills the gaps, and may then end early too.
    if not header.transfer_id and stager.num_received == stager.num_bytes:
        yield requests, False
        return
    with (
        closing(MergedPush(requests, lambda: stager.is_whole)) as merged,
        engine.striped_pushes.offer((key, header.transfer_id or merged), merged),
    ):
        yield merged, True


async def _await_log(response: pb.PushResponse, is_logged: asyncio.Future[bool]) -> pb.PushResponse:
    """Delays an acceptance until the shards have logged its round: a learner cannot undo one."""
    is_accepted = response.outcome == pb.PUSH_OUTCOME_ACCEPTED
    if not is_accepted or await asyncio.shield(is_logged):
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

    def progressed(num_bytes: int) -> None:
        engine.handle(ev.PushProgressed(key=transfer.key, staged_bytes=num_bytes))

    if header.ranges:
        await _stage_at_shards(engine, transfer, header)
        return True
    if transfer.stager is None:
        assert engine.layout is not None, "the core checked the fragment"
        fragment, codec_name = transfer.key.fragment, engine.deps.settings.codec_up
        size = engine.layout.fragments[fragment].num_elements
        check_encoding(transfer.encoding, codec_name, fragment, size)
        await _wait_for_room(engine, transfer)
        if transfer.answer.done():
            return True
        transfer.stager = transfer.stager or stager_for(transfer.encoding)
    if header.offset_bytes != transfer.stager.num_bytes:
        return False
    stager, began = transfer.stager, engine.deps.clock()
    num_before = stager.num_received
    try:
        with _with_stripes(engine, transfer.key, header, stager, requests) as (chunks, is_striped):
            is_newest = await receive(transfer, chunks, progressed, in_any_order=is_striped)
    finally:  # abandoned pushes are measured too, since they reveal a link that became slow
        num_bytes, seconds = stager.num_received - num_before, engine.deps.clock() - began
        engine.rounds.codecs.observe(transfer.key.learner_id, num_bytes, seconds)
    if transfer.answer.done():
        return True
    if not is_newest or transfer.stager.num_bytes < transfer.encoding.payload_bytes:
        return False
    await _validate(engine, transfer, transfer.stager.finish())
    return True


async def _stage_at_shards(engine: Engine, transfer: PendingPush, header: pb.PushHeader) -> None:
    """Lets the shards receive the ranges of a push. That goes on if this stream breaks."""
    check_ranges(engine, header, engine.deps.settings.codec_up)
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
        if await validate_ranges(engine, transfer, header.ranges, progressed):
            engine.rounds.codecs.observe(key.learner_id, num_bytes, engine.deps.clock() - began)

    engine.spawn(validate())


async def _validate(engine: Engine, transfer: PendingPush, payload: memoryview) -> None:
    """Checks a whole payload, and notifies the core. Raises DilocoError if it is invalid."""
    codec, fragment = transfer.encoding.codec, transfer.key.fragment
    if engine.shards is not None:
        with _validating(engine, transfer):
            encodings, payloads = await cut_payload(engine, fragment, codec, payload)
        engine.spawn(validate_ranges(engine, transfer, encodings, lambda _: None, payloads))
        return
    with _validating(engine, transfer):
        decoded: tuple[Staged, float] = await engine.deps.tensors_runner.submit(
            lambda: engine.merger.decode(codec, payload, fragment)
        )
    # If the push was answered during decoding, its key may already belong to a later push.
    if not transfer.answer.done():
        transfer.vector, norm = decoded
        engine.handle(ev.PushStaged(key=transfer.key, norm=norm))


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


def _seed_stager(engine: Engine, key: PushKey, encoding: types_pb2.Encoding) -> Stager:
    assert engine.layout is not None, "the core checked the fragment"
    try:
        return new_stager(engine.pending_pushes, engine.layout, key, encoding, FULL_CODEC)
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
        state = await _receive_seed(engine, key._replace(global_step=0), header, requests)
    except DilocoError as error:
        if error.reason in (Reason.OUT_OF_MEMORY_BUDGET, Reason.UNAVAILABLE):
            raise
        return _seed_answer(engine, error.reason, error.message)
    refusal = engine.core.seed_refusal(key.learner_id, key.incarnation, key.fragment)
    if refusal is not None:
        return _seed_answer(engine, refusal, "another learner is now uploading the initial weights")
    if state is not None:
        engine.deps.committer.stage_seed(key.fragment, state)
    engine.handle(
        ev.SeedStaged(learner_id=key.learner_id, incarnation=key.incarnation, fragment=key.fragment)
    )
    return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED, clock=engine.clock_message())


async def _receive_seed(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> FragmentState | None:
    """Returns the state of a fragment of the seed, or None if the shards have stored it.

    Raises:
        DilocoError: the payload is invalid or stalls.
    """
    if header.ranges:
        check_ranges(engine, header, FULL_CODEC)
        await store_seed(engine, key, header.ranges)
        return None
    stager = _seed_stager(engine, key, header.encoding)
    with engine.pending_pushes.set_aside(key.learner_id, header.encoding.payload_bytes):
        payload = await _seed_payload(engine, key, header, stager, requests)
        if engine.shards is not None:
            await store_seed(
                engine, key, *await cut_payload(engine, key.fragment, FULL_CODEC, payload)
            )
            return None
        decode = partial(engine.merger.decode_seed, payload, key.fragment)
        return FragmentState.seeded(await engine.deps.tensors_runner.submit(decode))


async def _seed_payload(
    engine: Engine,
    key: PushKey,
    header: pb.PushHeader,
    stager: Stager,
    requests: AsyncIterator[pb.PushRequest],
) -> memoryview:
    with _with_stripes(engine, key, header, stager, requests) as (chunks, is_striped):
        iterator, limit_s = aiter(chunks), engine.deps.settings.push_timeout_s
        while (request := await read_within(iterator, limit_s)) is not None:
            chunk = chunk_of(request)
            (stager.place if is_striped else stager.add)(chunk.offset_bytes, chunk.data)
            engine.handle(
                ev.SeedProgressed(
                    learner_id=key.learner_id,
                    incarnation=key.incarnation,
                    fragment=key.fragment,
                    staged_bytes=stager.num_received,
                )
            )
    return stager.finish()


def _seed_answer(engine: Engine, reason: Reason, message: str) -> pb.PushResponse:
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_REFUSED,
        reason=str(reason),
        message=message,
        clock=engine.clock_message(),
    )
