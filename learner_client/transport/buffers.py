"""The two calls that carry a model's persistent buffers."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Protocol, runtime_checkable

from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.storage.buffer_sets import BufferReceiver, BufferSet
from decoupled_diloco.v1 import buffers_pb2 as pb


@runtime_checkable
class BufferTransport(Protocol):
    """Optional methods of a ``Transport``. Without them, buffers are not shared."""

    async def offer_buffers(
        self, requests: AsyncIterator[pb.OfferBuffersRequest]
    ) -> pb.OfferBuffersResponse:
        """Offers a learner's buffers; the answer may come before all was sent."""

    def fetch_buffers(
        self, request: pb.FetchBuffersRequest
    ) -> AsyncGenerator[pb.FetchBuffersResponse, None]:
        """Opens the stream of the run's buffers."""


def buffer_calls(transport: object) -> BufferTransport:
    """Returns the transport if it carries buffers; raises ``UNIMPLEMENTED`` otherwise."""
    if not isinstance(transport, BufferTransport):
        raise DilocoError(Reason.UNIMPLEMENTED, "this transport does not carry buffers")
    return transport


async def upload_buffers(transport: object, offer: pb.BufferOffer, payload: bytes) -> bool:
    """Makes an offer, and sends its payload only if the synchronizer needs it.

    Returns:
        Whether the synchronizer averages merged buffers.
    """

    async def requests(*, has_payload: bool) -> AsyncIterator[pb.OfferBuffersRequest]:
        first = pb.OfferBuffersRequest(header=offer)
        first.header.has_payload = has_payload
        yield first
        for chunk in chunk_messages(pb.OfferBuffersRequest, payload if has_payload else b""):
            yield chunk

    calls = buffer_calls(transport)
    response = await calls.offer_buffers(requests(has_payload=False))
    if response.needs_payload:
        await calls.offer_buffers(requests(has_payload=True))
    return response.merges


async def download_buffers(
    transport: object, run_id: str, learner_id: str = "", merge_wait_s: float = 0.0
) -> BufferSet | None:
    """Returns the run's buffers, verified by digest; None if it holds none."""
    request = pb.FetchBuffersRequest(
        run_id=run_id, learner_id=learner_id, merge_wait_seconds=merge_wait_s
    )
    receiver = None
    buffers = None
    async with contextlib.aclosing(buffer_calls(transport).fetch_buffers(request)) as responses:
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
