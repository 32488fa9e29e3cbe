"""OfferBuffers and FetchBuffers: a model's persistent buffers, from and to learners."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.v1 import buffers_pb2 as pb
from synchronizer_server.leader.buffer_offers import handle_offer
from synchronizer_server.leader.buffers import Offer
from synchronizer_server.leader.engine import Engine
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_OBSERVERS, MAX_PER_PEER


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
    header = first.header
    offer = Offer(
        learner_id=check_id(header.learner_id, "learner_id"),
        incarnation=incarnation_from(header.incarnation),
        global_step=header.buffers.global_step,
        is_last=header.is_last,
        num_tokens=header.num_tokens,
    )
    needs_payload = await handle_offer(engine, offer, header, requests)
    return with_flags(pb.OfferBuffersResponse(needs_payload=needs_payload))


async def fetch_buffers(
    engine: Engine, request: pb.FetchBuffersRequest
) -> AsyncIterator[pb.FetchBuffersResponse]:
    """Yields the current set of buffers, or nothing if the run has none.

    Raises:
        DilocoError: RUN_MISMATCH, TOO_MANY_STREAMS, UNAVAILABLE.
    """
    run_id = engine.deps.settings.run_id
    if request.run_id and request.run_id != run_id:
        raise DilocoError(
            Reason.RUN_MISMATCH, f"this synchronizer serves run {run_id!r}; check the address"
        )
    learner_id = request.learner_id and check_id(request.learner_id, "learner_id")
    with engine.limits.hold("fetch", learner_id, MAX_PER_PEER if learner_id else MAX_OBSERVERS):
        if learner_id and request.merge_wait_seconds > 0:
            await engine.buffers.finish_merge(request.merge_wait_seconds)
        if (current := engine.buffers.current) is not None:
            for message in current.messages():
                yield message
