"""Every RPC refuses undecodable bytes with MALFORMED."""

from pathlib import Path

import grpc
import grpc.aio
import pytest
from google.protobuf.descriptor import MethodDescriptor

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import error_from_rpc, open_channel
from tests.support.fuzz.fleet import world
from tests.support.fuzz.leader import Leader
from tests.support.rpcs import RPCS

pytestmark = pytest.mark.asyncio

NO_MESSAGE = b"\xff\xfe garbage \x00"


def called(channel: grpc.aio.Channel, method: MethodDescriptor, data: bytes) -> grpc.aio.Call:
    """Calls a method with raw bytes."""
    name = f"/{method.containing_service.full_name}/{method.name}"
    kinds = {
        (False, False): channel.unary_unary, (False, True): channel.unary_stream,
        (True, False): channel.stream_unary, (True, True): channel.stream_stream,
    }  # fmt: skip
    call = kinds[method.client_streaming, method.server_streaming](name)
    return call(iter([data]) if method.client_streaming else data)


async def ends(call: grpc.aio.Call) -> None:
    """Reads an answer, or a stream of them, to its end."""
    if isinstance(call, (grpc.aio.UnaryUnaryCall, grpc.aio.StreamUnaryCall)):
        await call
    else:
        async for _ in call:
            """What comes before the end does not count."""


@pytest.mark.parametrize("method", RPCS, ids=lambda method: str(method.full_name))
async def test_undecodable_bytes_are_malformed(method: MethodDescriptor, tmp_path: Path) -> None:
    async with world(Leader(), tmp_path, "shards", (None, None, None)) as made:
        await made.seed()
        channel = open_channel(made.address, "test")
        try:
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await ends(called(channel, method, NO_MESSAGE))
        finally:
            await channel.close()
        error = error_from_rpc(caught.value)
        assert error.reason is Reason.MALFORMED, error
        assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT


async def test_every_kind_of_rpc_is_among_them() -> None:
    assert {(m.client_streaming, m.server_streaming) for m in RPCS} == {
        (False, False), (False, True), (True, False), (True, True),
    }  # fmt: skip
