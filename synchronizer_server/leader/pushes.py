"""Stages a push, passes it to the core and waits for the core's decision."""

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import check_count, malformed, version_from
from decoupled_diloco.tasks import shield
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import Outcome
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.core.weights import SLACK_STEPS
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import is_inline, receive, resumption
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.sites.relayed_pushes import push_through_relays
from synchronizer_server.leader.staging import (
    decode_push,
    failed,
    stage_ranges,
    stage_whole,
    wait_for_room,
)
from synchronizer_server.rpc.limits import time_limit

_BACKLOG_S: Final = 0.5
"""The longest that a push waits for its learner's earlier reports. The leader can read thousands of
reports in this time, and a round waits at least a second for a push by default."""
_BACKLOG_POLL_S: Final = 0.01


async def handle_push(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Handles the chunks that follow a push's header, and returns the push's outcome."""
    if header.kind == pb.PUSH_KIND_SEED:
        return await _push_seed(engine, key._replace(global_step=0), header, requests)
    await _wait_for_reports(engine, key, header.local_step)
    is_kept = engine.fragments.is_kept(key.global_step)
    response = await _push_outer_gradient(engine, key, header, requests)
    # A learner cannot undo an acceptance, so answer only once the round's sum is safe.
    is_accepted = response.outcome == pb.PUSH_OUTCOME_ACCEPTED
    if not is_accepted or await shield(is_kept):
        return response
    return engine.push_response(*SUM_LOST)


async def _wait_for_reports(engine: Engine, key: PushKey, local_step: int) -> None:
    """Waits briefly if a push is far ahead of its learner's step reports.

    After a pause of the leader or of a link, a push can overtake a backlog of reports. The core
    would then clamp its counters, so the round would be damped too little and the steps that were
    cut off would count as discarded.
    """
    until = engine.clock() + _BACKLOG_S
    while engine.clock() < until:
        learner = engine.state.roster.current(key.learner_id, key.incarnation)
        if learner is None or not learner.live or local_step <= learner.local_step + SLACK_STEPS:
            return
        await asyncio.sleep(_BACKLOG_POLL_S)


async def _push_outer_gradient(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    try:
        opened = ev.PushOpened(
            key=key,
            term=header.term,
            base=version_from(header.base),
            local_step=check_count(header.local_step, "a local step"),
            num_tokens=header.num_tokens,
            num_steps=header.num_steps,
            has_feedback=header.has_feedback,
            num_missed=header.num_missed,
        )
    except DilocoError as error:
        if engine.state.roster.current(key.learner_id, key.incarnation) is not None:
            engine.handle(failed(key, error))  # so that the round stops waiting for this push
        raise
    transfer = engine.pending_pushes.take(key, header.encoding, engine.handle)
    if engine.tape is not None:
        engine.tape.on_trace(key.learner_id, key.incarnation, header.trace)
    engine.handle(opened)
    engine.snapshots.on_clock(key.learner_id, key.incarnation, header.clock)
    if transfer.answer.done():
        return transfer.answer.result()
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
    # Shielded, because other streams of this push may wait for the same answer.
    return await shield(transfer.answer)


def _send_directly(engine: Engine) -> pb.PushResponse:
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_RESUME,
        shard_addresses=engine.fragments.addresses or [""],
        clock=engine.clock_message(),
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
    """Receives and validates a payload. Returns False if the learner must send the rest again.

    Raises:
        DilocoError: the push is invalid.
    """
    engine.sites.release(transfer.key)
    ranges = decode_push(engine, header, engine.settings.codec_up)
    if not is_inline(header):
        await stage_ranges(engine, transfer, ranges)
        return True
    await wait_for_room(engine, transfer)
    began = engine.clock()
    num_before = num_staged = transfer.stager.num_received if transfer.stager else 0

    def progressed(num_bytes: int) -> None:
        nonlocal num_staged
        num_staged = num_bytes
        engine.handle(ev.PushProgressed(key=transfer.key, staged_bytes=num_bytes))

    try:
        payload = await receive(transfer, header, requests, engine.striped_pushes, progressed)
    finally:  # Abandoned pushes are measured too, since they reveal a link that has become slow.
        seconds = engine.clock() - began
        engine.codecs.observe(transfer.key.learner_id, num_staged - num_before, seconds)
    if payload is None:
        return transfer.answer.done()
    await stage_whole(engine, transfer, payload)
    return True


async def _push_seed(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    refuse = partial(engine.push_response, Outcome.REFUSED)
    if (reason := engine.core.seeding.refusal(key)) is not None:
        return refuse(reason, "this learner was not asked for the initial weights")
    try:
        await _receive_seed(engine, key, header, requests)
    except DilocoError as error:
        if error.reason in (Reason.OUT_OF_MEMORY_BUDGET, Reason.UNAVAILABLE):
            raise
        return refuse(error.reason, error.message)
    if (reason := engine.core.seeding.refusal(key)) is not None:
        return refuse(reason, "another learner is now uploading the initial weights")
    engine.handle(ev.SeedStaged(key))
    return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED, clock=engine.clock_message())


async def _receive_seed(
    engine: Engine, key: PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> None:
    """Receives and stages a fragment of the seed.

    Raises:
        DilocoError: the payload is invalid or stalls.
    """
    fragments = engine.fragments
    ranges = decode_push(engine, header, FULL_CODEC)
    # The ranges that go straight to the shards take none of the leader's memory.
    num_bytes = header.encoding.payload_bytes if is_inline(header) or not fragments.addresses else 0
    if num_bytes and not engine.pending_pushes.has_room(key.learner_id, num_bytes):
        why = "too many bytes are in flight; push again later"
        error = DilocoError(Reason.OUT_OF_MEMORY_BUDGET, why)
        raise engine.refusals.refused("Push", error, key.learner_id)
    transfer = PendingPush(key, header.encoding)
    stripes = engine.striped_pushes
    try:
        with engine.pending_pushes.set_aside(key.learner_id, num_bytes):
            async with _seed_deadline(engine, key) as progressed:
                if not is_inline(header):
                    await fragments.stage(transfer, ranges, progressed)
                elif payload := await receive(transfer, header, requests, stripes, progressed):
                    await fragments.stage_whole(transfer, payload)
                else:
                    raise DilocoError(Reason.TRUNCATED, "the stream ended within the seed")
            if engine.core.seeding.refusal(key) is None:
                await fragments.store_seed(transfer)
    finally:
        transfer.settle(pb.PushResponse())
        fragments.forget(transfer)


@asynccontextmanager
async def _seed_deadline(engine: Engine, key: PushKey) -> AsyncIterator[Callable[[int], None]]:
    """Provides the function that reports the bytes of a seed.

    Raises:
        DilocoError: NO_PROGRESS if they do not grow for ``push_timeout_s``.
    """
    limit_s = engine.settings.push_timeout_s
    why = f"no chunk of the push arrived within {limit_s:g} s"
    staged = 0.0

    def progressed(num_bytes: int) -> None:
        nonlocal staged
        if num_bytes > staged and not limit.expired():
            staged = num_bytes
            limit.reschedule(asyncio.get_running_loop().time() + limit_s)
            engine.handle(ev.SeedProgressed(key, num_bytes))

    try:
        async with time_limit(limit_s, why) as limit:
            yield progressed
    finally:
        staged = math.inf  # A late report must not touch the timeout.
