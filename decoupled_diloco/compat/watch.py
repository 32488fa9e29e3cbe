"""Carries five RPCs inside ``Watch``, as release 0.8.0 does, during a rolling upgrade.

That release selects the operation by a field of ``WatchRequest``, beside an empty ``fetch``. Our
messages number their fields as ``WatchRequest`` and ``WatchResponse`` do, so either form is read
from the bytes of the other.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb

if TYPE_CHECKING:
    from decoupled_diloco.v1.synchronizer_pb2_grpc import SynchronizerServiceAsyncStub

Responses = AsyncGenerator[pb.WatchResponse]


async def ask[M: Message](
    stub: SynchronizerServiceAsyncStub,
    request: Message,
    kind: type[M],
    timeout_s: float | None = None,
) -> M:
    """Calls the RPC that is named after ``request``, or ``Watch`` if the server lacks that one."""
    method = getattr(stub, request.DESCRIPTOR.name.removesuffix("Request"))
    try:
        return cast("M", await method(request, timeout=timeout_s))
    except grpc.aio.AioRpcError as error:
        if error.code() is not grpc.StatusCode.UNIMPLEMENTED:
            raise
    responses = [x async for x in stub.Watch(_as_watch(request), timeout=timeout_s)]
    return _read_as(kind, responses[0]) if responses else kind()


async def stream(
    responses: Responses, request: Message, watch: Callable[[pb.WatchRequest], Responses]
) -> Responses:
    """Like `ask`, for a stream of responses that raises `DilocoError`."""
    try:
        async with aclosing(responses):
            async for response in responses:
                yield response
    except DilocoError as error:
        if error.reason is not Reason.UNIMPLEMENTED:
            raise
    else:
        return
    async with aclosing(watch(_as_watch(request))) as watched:
        async for response in watched:
            yield response


async def serve(service: Any, request: pb.WatchRequest, context: object) -> Responses:  # noqa: ANN401
    """Passes a ``WatchRequest`` that has a ``fetch`` to the servicer's method for it."""
    if request.stripe:
        responses = service.OpenStripe(_read_as(pb.OpenStripeRequest, request), context)
    elif request.HasField("range"):
        responses = service.FetchRange(_read_as(pb.FetchRangeRequest, request), context)
    else:
        if request.reader_id:
            call = service.LendCut(_read_as(pb.LendCutRequest, request), context)
        elif request.asks_for_seed:
            call = service.GetSeedProgress(_read_as(pb.GetSeedProgressRequest, request), context)
        else:  # A request without any of these fields tests its route.
            call = service.OfferStripes(_read_as(pb.OfferStripesRequest, request), context)
        yield _read_as(pb.WatchResponse, await call)
        return
    async with aclosing(responses):
        async for response in responses:
            yield response


def _as_watch(request: Message) -> pb.WatchRequest:
    watch = _read_as(pb.WatchRequest, request)
    watch.fetch.SetInParent()
    watch.asks_for_stripes = isinstance(request, pb.OfferStripesRequest)
    watch.asks_for_seed = isinstance(request, pb.GetSeedProgressRequest)
    return watch


def _read_as[M: Message](kind: type[M], message: Message) -> M:
    converted = kind.FromString(message.SerializeToString())
    converted.DiscardUnknownFields()
    return converted
