"""Stages a push, passes it to the core and waits for the core's decision."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import check_count, malformed, version_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.core.counters import SLACK_STEPS
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import (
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
from synchronizer_server.leader.fragments import NO_SHARDS
from synchronizer_server.leader.sites.relayed_pushes import push_through_relays
from synchronizer_server.leader.staging import (
    announced_ranges,
    failed,
    stage_ranges,
    validating,
    wait_for_room,
)

_BACKLOG_S: Final = 0.5
"""The longest that a push waits for its learner's earlier reports. The leader can read thousands of
reports in this time, and a round waits at least a second for a push by default."""
_BACKLOG_POLL_S: Final = 0.01


async def handle_push(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Handles the chunks that follow a push's header, and returns the push's outcome."""
    if header.kind == pb.PUSH_KIND_SEED:
        return await _push_seed(engine, key, header, requests)
    await _wait_for_reports(engine, key, header.local_step)
    is_kept = engine.fragments.is_kept(key.global_step)
    response = await _push_outer_gradient(engine, key, header, requests)
    # A learner cannot undo an acceptance, so answer only once the round's sum is safe.
    is_accepted = response.outcome == pb.PUSH_OUTCOME_ACCEPTED
    if not is_accepted or await asyncio.shield(is_kept):
        return response
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_DROPPED,
        reason=SUM_LOST.reason,
        message=SUM_LOST.message,
        clock=response.clock,
    )


async def _wait_for_reports(engine: Engine, key: PushKey, local_step: int) -> None:
    """Waits briefly if a push is far ahead of its learner's step reports.

    After a pause of the leader or of a link, a push can overtake a backlog of reports. The core
    would then clamp its counters, so the round would be damped too little and the steps that were
    cut off would count as discarded.
    """
    until = engine.deps.clock() + _BACKLOG_S
    while engine.deps.clock() < until:
        learner = engine.core.state.roster.current(key.learner_id, key.incarnation)
        if learner is None or not learner.live or local_step <= learner.local_step + SLACK_STEPS:
            return
        await asyncio.sleep(_BACKLOG_POLL_S)


async def _push_outer_gradient(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    try:
        opened = _opened(engine, key, header)
    except DilocoError as error:
        if engine.core.state.roster.current(key.learner_id, key.incarnation) is not None:
            engine.handle(failed(key, error))  # so that the round stops waiting for this push
        raise
    transfer = engine.pending_pushes.take(key, header.encoding, engine.handle)
    if engine.deps.tape is not None:
        engine.deps.tape.on_trace(key.learner_id, key.incarnation, header.trace)
    engine.handle(opened)
    engine.snapshots.on_clock(key.learner_id, key.incarnation, header.clock)
    if transfer.answer.done():
        return await _answer_of(transfer)
    try:
        _take_header(engine, transfer, header)
        if header.is_relayed:
            if not await push_through_relays(engine, transfer, header):
                return _send_directly(engine)
        elif not await _stage(engine, transfer, header, requests):
            return resumption(transfer, engine.clock_message())
    except DilocoError as error:
        if error.reason is Reason.OFFSET_MISMATCH:
            return resumption(transfer, engine.clock_message())
        if not transfer.answer.done():
            engine.handle(failed(key, error))
    return await _answer_of(transfer)


def _send_directly(engine: Engine) -> pb.PushResponse:
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_RESUME,
        shard_addresses=engine.fragments.addresses or [""],
        clock=engine.clock_message(),
    )


async def _answer_of(transfer: PendingPush) -> pb.PushResponse:
    # Shielded, because other streams of this push may wait for the same answer.
    return await asyncio.shield(transfer.answer)


def _opened(engine: Engine, key: PushKey, header: pb.PushHeader) -> ev.PushOpened:
    return ev.PushOpened(
        key=key,
        term=header.term,
        base=version_from(header.base),
        local_step=check_count(header.local_step, "a local step"),
        num_tokens=header.num_tokens,
        num_steps=header.num_steps,
        has_feedback=header.has_feedback,
    )


def _take_header(engine: Engine, transfer: PendingPush, header: pb.PushHeader) -> None:
    """Checks the header fields that the core does not see. Raises DilocoError MALFORMED."""
    if header.encoding != transfer.encoding:
        raise malformed("a push was resumed with a different payload")
    if header.frozen_pieces:
        assert engine.layout is not None, "the core checked the fragment"
        if max(header.frozen_pieces) >= len(engine.layout.fragments[header.fragment].pieces):
            raise malformed("a push names a frozen piece that its fragment does not have")
        transfer.frozen = frozenset(header.frozen_pieces)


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
    engine.sites.release(transfer.key)

    def progressed(num_bytes: int) -> None:
        engine.handle(ev.PushProgressed(key=transfer.key, staged_bytes=num_bytes))

    if ranges := announced_ranges(engine, header, engine.deps.settings.codec_up):
        await stage_ranges(engine, transfer, ranges)
        return True
    if transfer.stager is None:
        await wait_for_room(engine, transfer)
        if transfer.answer.done():
            return True
        transfer.stager = transfer.stager or stager_for(transfer.encoding)
    if header.offset_bytes != transfer.stager.num_bytes:
        return False
    stager = transfer.stager
    began = engine.deps.clock()
    num_before = stager.num_received
    try:
        streams = engine.striped_pushes.receiving(transfer.key, header, stager, requests)
        with streams as (chunks, is_striped):
            is_newest = await receive(transfer, chunks, progressed, in_any_order=is_striped)
    finally:  # abandoned pushes are measured too, since they reveal a link that became slow
        num_bytes = stager.num_received - num_before
        seconds = engine.deps.clock() - began
        engine.rounds.codecs.observe(transfer.key.learner_id, num_bytes, seconds)
    if transfer.answer.done():
        return True
    if not is_newest or transfer.stager.num_bytes < transfer.encoding.payload_bytes:
        return False
    payload = transfer.stager.finish()
    with validating(engine, transfer):
        await engine.fragments.stage(transfer, payload)
    return True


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
    shards = engine.fragments.shard_pushes
    if header.ranges and shards is None:
        raise malformed(NO_SHARDS)
    ranges = announced_ranges(engine, header, FULL_CODEC)
    if ranges and shards is not None:
        await shards.store_seed(key, ranges)
        return
    num_bytes = header.encoding.payload_bytes
    if not engine.pending_pushes.has_room(key.learner_id, num_bytes):
        why = "too many bytes are in flight; push again later"
        error = DilocoError(Reason.OUT_OF_MEMORY_BUDGET, why)
        engine.deps.refusals.refused("Push", error, key.learner_id)
        raise error
    with engine.pending_pushes.set_aside(key.learner_id, num_bytes):
        if ranges:
            payload = await _seed_parts(engine, key, ranges[0])
        else:
            payload = await _seed_payload(engine, key, header, requests)
        await engine.fragments.stage_seed(key, payload)


async def _seed_payload(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> memoryview:
    stager = stager_for(header.encoding)
    with engine.striped_pushes.receiving(key, header, stager, requests) as (chunks, is_striped):
        iterator = aiter(chunks)
        limit_s = engine.deps.settings.push_timeout_s
        while (request := await read_within(iterator, limit_s)) is not None:
            chunk = chunk_of(request)
            (stager.insert if is_striped else stager.add)(chunk.offset_bytes, chunk.data)
            engine.handle(seed_progressed(key, stager.num_received))
    return stager.finish()


async def _seed_parts(engine: Engine, key: PushKey, encoding: types_pb2.Encoding) -> memoryview:
    async with seed_deadline(key, engine.deps.settings.push_timeout_s, engine.handle) as progressed:
        arrival = engine.arrivals.expect(key, encoding, progressed)
        try:
            await asyncio.shield(arrival.ended)
        finally:
            engine.arrivals.forget(arrival)
    return memoryview(await arrival.take(engine.deps.tensors_runner))


def _seed_answer(engine: Engine, reason: Reason, message: str) -> pb.PushResponse:
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_REFUSED,
        reason=str(reason),
        message=message,
        clock=engine.clock_message(),
    )
