"""Decides whether an offer of buffers needs its payload, and receives the payload."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.buffer_sets import MAX_PAYLOAD_BYTES, BufferReceiver, BufferSet
from decoupled_diloco.v1 import buffers_pb2 as pb
from synchronizer_server.leader.buffers import Offer
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current

MAX_UPLOAD_BYTES: Final = 2 * MAX_PAYLOAD_BYTES
"""Bound on all concurrent uploads. A learner sends one at a time, so no learner can use it all."""


async def handle_offer(
    engine: Engine,
    offer: Offer,
    header: pb.BufferOffer,
    requests: AsyncIterator[pb.OfferBuffersRequest],
) -> bool:
    """Handles an offer whose header has been read. Returns True if its payload is needed."""
    buffers = engine.buffers
    require_current(engine, offer.learner_id, offer.incarnation)
    digest = header.buffers.digest
    current = buffers.current
    is_awaited = buffers.awaits(offer)
    is_known = current is not None and digest == current.digest
    if not digest or is_known or (is_awaited and not offer.num_tokens):
        if offer.is_last or is_awaited or offer.num_tokens:
            await buffers.accept(offer, current if is_known and offer.num_tokens else None)
        return False
    # A seed or a last offer is not repeated, so it cannot rely on an upload that may yet fail.
    may_skip = engine.core.state.seeded and not offer.is_last and not offer.num_tokens
    if not (is_awaited or buffers.wants(offer)) or (may_skip and buffers.is_arriving(offer)):
        return False
    if not header.has_payload:
        return True
    receiver = BufferReceiver(header.buffers)
    upload = (offer, header.buffers.payload_bytes)
    with engine.limits.hold("offer", offer.learner_id, 1):
        if sum(num_bytes for _, num_bytes in (*buffers.uploads, upload)) > MAX_UPLOAD_BYTES:
            raise DilocoError(
                Reason.OUT_OF_MEMORY_BUDGET, "other learners are sending their buffers; try again"
            )
        buffers.uploads.append(upload)
        try:
            offered = await _receive(receiver, requests, engine.deps.settings.push_timeout_s)
            require_current(engine, offer.learner_id, offer.incarnation)
            await buffers.accept(offer, offered)
        finally:
            buffers.uploads.remove(upload)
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
