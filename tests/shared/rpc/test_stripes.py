"""Any stream of chunks keeps its order on stripes, and the loss of one is noticed."""

import asyncio
import random

import pytest

from decoupled_diloco.codecs import chunk_messages
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.stripes import STRIPE_CHUNK_BYTES, Collector, Dealer, is_stripe_lost
from decoupled_diloco.v1.synchronizer_pb2 import RecoverResponse, Waiting
from tests.simulation.harness.rpc import stream_of

pytestmark = pytest.mark.asyncio

PAYLOAD = random.Random(0).randbytes(9 * STRIPE_CHUNK_BYTES + 5)
NOTICE = RecoverResponse(waiting=Waiting())


async def test_chunks_and_other_messages_keep_their_order():
    dealer = Dealer(2)
    collector = Collector()
    first, *others = chunk_messages(RecoverResponse, PAYLOAD)
    received, streams = [], []
    async with asyncio.TaskGroup() as stripes:
        for number in (1, 2):
            collector.add(number)
            stripes.create_task(collector.read(number, dealer.serve(number, RecoverResponse)))
        async for message in dealer.spread(RecoverResponse, stream_of([first, NOTICE, *others])):
            streams.append(message.chunk.stripe)
            received.append(await collector.resolve(message))
        dealer.close()
    assert streams == [0, 1, 2, 0, 0, 1, 2, 0, 1, 2, 0]
    assert received.pop(4) == NOTICE
    assert [x.chunk.offset_bytes for x in received] == [*range(0, len(PAYLOAD), STRIPE_CHUNK_BYTES)]
    assert b"".join(x.chunk.data for x in received) == PAYLOAD


async def test_an_ended_stripe_gives_its_last_chunk_and_is_then_lost_at_once():
    collector = Collector()
    collector.add(1)
    await collector.read(1, stream_of(chunk_messages(RecoverResponse, b"last")))
    assert (await collector.take(1, RecoverResponse, 3600)).chunk.data == b"last"
    with pytest.raises(DilocoError) as caught:
        await collector.take(1, RecoverResponse, 3600)
    assert is_stripe_lost(caught.value)


async def test_unknown_and_repeated_stripes_and_other_messages_are_refused():
    collector = Collector()
    collector.add(1)
    with pytest.raises(DilocoError, match="already open"):
        collector.add(1)
    with pytest.raises(DilocoError, match="never opened"):
        await collector.take(2, RecoverResponse, 1)
    with pytest.raises(DilocoError, match="only chunks"):
        await collector.read(1, stream_of([NOTICE]))
