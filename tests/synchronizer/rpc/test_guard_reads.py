"""No read of gRPC's server is cancelled: it would never free the message that comes for it."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.guard import Guard
from tests.support.synchronizer.guarded_kit import guarded


@pytest.mark.asyncio
async def test_a_read_that_is_given_up_still_takes_its_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reading, given_up, taken = asyncio.Event(), asyncio.Event(), list[bytes]()
    guarded_requests = Guard._requests

    async def watched(requests: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        reading.set()
        async for data in requests:
            taken.append(data)
            yield data

    async def impatient(requests: AsyncIterator[Any], _: object) -> None:
        read = asyncio.ensure_future(anext(requests))
        await reading.wait()
        read.cancel()
        await asyncio.wait([read])
        given_up.set()
        await until(lambda: taken)

    monkeypatch.setattr(
        Guard, "_requests", lambda x, call, raw, how: guarded_requests(x, call, watched(raw), how)
    )
    async with guarded() as served:
        monkeypatch.setattr(served.servicer, "_read", impatient)
        call, message = served.stub.Push(), pb.PushRequest(header=pb.PushHeader(learner_id="a"))
        await until(given_up.is_set)
        await call.write(message)
        await until(lambda: taken)
        await call
    assert taken == [message.SerializeToString()]
