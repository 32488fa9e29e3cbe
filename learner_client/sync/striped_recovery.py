"""Sends and receives a recovery's optimizer state in stripes.

Each stream opens with a hello message. A recovery is striped only if the learner's pushes are
striped too, so that it cannot crowd them out on a busy link. It has its own connections, so that
pushes do not queue behind it.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager

from decoupled_diloco.codecs import codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.extra_connections import (
    DownloadStripes,
    ExtraConnection,
    extra_connections,
)
from decoupled_diloco.rpc.stripes import Dealer, new_transfer_id
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.state.grants import Grant
from learner_client.sync.link import LearnerLink

Requests = AsyncGenerator[pb.RecoverRequest]
Responses = AsyncGenerator[pb.RecoverResponse]


async def receive(link: LearnerLink, grant: Grant, requests: Requests) -> Responses:
    """Makes a recipient's ``Recover`` call, and yields the responses of all streams in order.

    It raises ``TRUNCATED`` if a stripe is lost.
    """
    stripes = DownloadStripes(link.name, incarnation_to(grant.incarnation))
    async with _open_connections(link, grant) as extras, aclosing(stripes):
        if extras:
            hello_fields = pb.RecoverHello(
                transfer_id=stripes.transfer_id, num_stripes=stripes.open(extras)
            )
            requests = _extend_hellos(requests, hello_fields)
        async with aclosing(link.transport.recover(requests)) as responses:
            async for response in responses:
                # A response may be a placeholder, which names the stripe that carries its chunk.
                yield await stripes.resolve(response)


async def donate(link: LearnerLink, grant: Grant, requests: Requests) -> Responses:
    """Makes a donor's ``Recover`` call, and deals its chunks among the main stream and stripes."""
    hello_fields = pb.RecoverHello(
        learner_id=link.name,
        incarnation=incarnation_to(grant.incarnation),
        transfer_id=new_transfer_id(),
    )
    async with _open_connections(link, grant) as extras:
        dealer = Dealer(len(extras))
        if extras:
            requests = dealer.spread(pb.RecoverRequest, _extend_hellos(requests, hello_fields))
        senders = [
            asyncio.create_task(_send_stripe(extra, number, hello_fields, dealer))
            for number, extra in enumerate(extras, start=1)  # 0 is the main stream.
        ]
        try:
            async with aclosing(link.transport.recover(requests)) as responses:
                async for response in responses:
                    yield response
        finally:
            dealer.close()
            await cancel(*senders)


@asynccontextmanager
async def _open_connections(
    link: LearnerLink, grant: Grant
) -> AsyncIterator[list[ExtraConnection]]:
    """Yields as many new connections as the largest push would use, which may be none."""
    layout = link.exchange.layout
    if (pool := extra_connections(link.transport)) is None:
        yield []
        return
    codec = get_codec(codec_in_force(grant.settings.codec_up))
    _, push_bytes = codec.payload_bounds(max(x.num_elements for x in layout.fragments))
    async with aclosing(pool.separate()) as separate_pool:
        yield await separate_pool.choose(push_bytes)


async def _extend_hellos(requests: Requests, fields: pb.RecoverHello) -> Requests:
    async with aclosing(requests):
        async for request in requests:
            if request.HasField("hello"):
                request.hello.MergeFrom(fields)
            yield request


async def _send_stripe(
    extra: ExtraConnection, number: int, hello_fields: pb.RecoverHello, dealer: Dealer
) -> None:
    """Sends chunks on one stripe, but only once it is admitted, so that a refusal loses none."""
    admitted: asyncio.Future[bool] = asyncio.Future()

    def answer(*, is_admitted: bool) -> None:
        if not admitted.done():
            admitted.set_result(is_admitted)

    async def requests() -> Requests:
        hello = pb.RecoverHello(stripe=number)
        hello.MergeFrom(hello_fields)
        yield pb.RecoverRequest(hello=hello)
        if not await admitted:
            return
        async with aclosing(dealer.serve(number, pb.RecoverRequest)) as chunks:
            async for chunk in chunks:
                yield chunk

    call = extra.calls.stream(lambda link: link.synchronizer.Recover(requests()))
    try:
        async with aclosing(call) as responses:
            async for _ in responses:  # Any response admits the stripe.
                answer(is_admitted=True)
    except DilocoError as error:
        extra.record_failure(error)
    finally:
        # gRPC does not end the requests of a refused call, which would wait forever.
        answer(is_admitted=False)
