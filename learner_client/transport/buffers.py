"""The two calls that carry a model's persistent buffers."""

import contextlib
from collections.abc import AsyncIterator

from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.storage.buffer_sets import BufferReceiver, BufferSet
from decoupled_diloco.v1 import buffers_pb2 as pb
from learner_client.transport.grpc import Transport


async def upload_buffers(transport: Transport, offer: pb.BufferOffer, payload: bytes) -> None:
    """Makes an offer, and sends its payload only if the synchronizer needs it."""

    async def requests(*, has_payload: bool) -> AsyncIterator[pb.OfferBuffersRequest]:
        first = pb.OfferBuffersRequest(header=offer)
        first.header.has_payload = has_payload
        yield first
        for chunk in chunk_messages(pb.OfferBuffersRequest, payload if has_payload else b""):
            yield chunk

    response = await transport.offer_buffers(requests(has_payload=False))
    if response.needs_payload:
        await transport.offer_buffers(requests(has_payload=True))


async def download_buffers(
    transport: Transport, run_id: str, learner_id: str = "", merge_wait_s: float = 0.0
) -> BufferSet | None:
    """Returns the run's buffers, verified by digest; None if it holds none."""
    request = pb.FetchBuffersRequest(
        run_id=run_id, learner_id=learner_id, merge_wait_seconds=merge_wait_s
    )
    receiver = None
    buffers = None
    async with contextlib.aclosing(transport.fetch_buffers(request)) as responses:
        async for response in responses:
            if response.WhichOneof("kind") == "header":
                receiver = BufferReceiver(response.header)
            elif receiver is None:
                raise malformed("buffers came without a header")
            else:
                buffers = receiver.add(response.chunk)
    if receiver is not None and buffers is None:
        raise DilocoError(Reason.TRUNCATED, "the buffers ended early; fetch them again")
    return buffers
