"""OfferBuffers and FetchBuffers: a model's persistent buffers, from and to learners."""

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES, BufferReceiver, BufferSet
from decoupled_diloco.v1 import buffers_pb2 as pb
from synchronizer_server.leader.engine import Engine
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_OBSERVERS, MAX_PER_PEER

MAX_UPLOAD_BYTES: Final = 2 * MAX_PAYLOAD_BYTES
"""Bound on all concurrent uploads. A learner sends one at a time, so no learner can use it all."""


async def offer_buffers(
    engine: Engine, requests: AsyncIterator[pb.OfferBuffersRequest]
) -> pb.OfferBuffersResponse:
    """Serves one offer. The payload is not read if it is unchanged or would not be kept.

    Raises:
        DilocoError: as `require_current`, `BufferReceiver` and `PublishedBuffers.accept`;
            OUT_OF_MEMORY_BUDGET, TOO_MANY_STREAMS, NO_PROGRESS, TRUNCATED.
    """
    first = await engine.limits.first("offer", requests)
    if first is None or first.WhichOneof("kind") != "header":
        raise malformed("an offer of buffers does not begin with its header")
    needs_payload = await _handle_offer(engine, first.header, requests)
    return with_flags(pb.OfferBuffersResponse(needs_payload=needs_payload))


async def fetch_buffers(
    engine: Engine, request: pb.FetchBuffersRequest
) -> AsyncIterator[pb.FetchBuffersResponse]:
    """Yields the current set of buffers, or nothing if the run has none.

    Raises:
        DilocoError: RUN_MISMATCH, TOO_MANY_STREAMS, UNAVAILABLE.
    """
    engine.require_run(request.run_id)
    learner_id = request.learner_id and check_id(request.learner_id, "learner_id")
    with engine.limits.hold("fetch", learner_id, MAX_PER_PEER if learner_id else MAX_OBSERVERS):
        if learner_id and request.merge_wait_seconds > 0:
            await engine.buffers.finish_merge(request.merge_wait_seconds)
        if (current := engine.buffers.current) is not None:
            for message in current.messages():
                yield message


async def _handle_offer(
    engine: Engine, offer: pb.BufferOffer, requests: AsyncIterator[pb.OfferBuffersRequest]
) -> bool:
    """Handles an offer whose header has been read. Returns True if its payload is needed."""
    buffers = engine.buffers
    check_id(offer.learner_id, "learner_id")
    incarnation = incarnation_from(offer.incarnation)
    engine.require_current(offer.learner_id, incarnation)
    await buffers.narrow_constants(offer)
    digest = offer.buffers.digest
    current = buffers.current
    is_awaited = buffers.awaits(offer)
    is_known = current is not None and digest == current.digest
    if not digest or is_known or (is_awaited and not offer.num_tokens):
        if offer.is_last or is_awaited or offer.num_tokens:
            await buffers.accept(offer, current if is_known and offer.num_tokens else None)
        return False
    # A seed or a last offer is not repeated, so it cannot rely on an upload that may yet fail.
    may_skip = engine.state.seeded and not offer.is_last and not offer.num_tokens
    if not (is_awaited or buffers.wants(offer)) or (may_skip and buffers.is_arriving(offer)):
        return False
    if not offer.has_payload:
        return True
    receiver = BufferReceiver(offer.buffers)
    with engine.limits.hold("offer", offer.learner_id, 1):
        if sum(each.buffers.payload_bytes for each in (*buffers.uploads, offer)) > MAX_UPLOAD_BYTES:
            raise DilocoError(
                Reason.OUT_OF_MEMORY_BUDGET, "other learners are sending their buffers; try again"
            )
        buffers.uploads.append(offer)
        try:
            offered = await _receive(receiver, requests, engine.settings.push_timeout_s)
            engine.require_current(offer.learner_id, incarnation)
            await buffers.accept(offer, offered)
        finally:
            buffers.uploads.remove(offer)
    return False


async def _receive(
    receiver: BufferReceiver, requests: AsyncIterator[pb.OfferBuffersRequest], timeout_s: float
) -> BufferSet:
    while True:
        try:
            async with asyncio.timeout(timeout_s):
                request = await anext(aiter(requests), None)
        except TimeoutError:
            raise DilocoError(
                Reason.NO_PROGRESS,
                f"no chunk of the buffers arrived for {timeout_s:g} s; try again",
            ) from None
        if request is None:
            raise DilocoError(Reason.TRUNCATED, "the buffers ended early; send them again")
        if (offered := receiver.add(request.chunk)) is not None:
            return offered
