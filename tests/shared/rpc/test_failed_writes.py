"""A call keeps the server's status although the client writes after the server has ended it."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import open_channel, to_status
from tests.support.synchronizer.fake_learner import PATIENCE_S, refusal

pytestmark = pytest.mark.asyncio

SHAPES = ["stream_unary", "stream_stream"]
METHOD = "/test/Refuse"


class Refuser:
    """A server in threads, which can end a call while the client's event loop stands still."""

    def __init__(self, responses):
        self._responses = responses
        self.may_end, self._has_ended = threading.Event(), threading.Event()

    def serve(self, _requests, context):
        context.add_callback(self._has_ended.set)
        context.send_initial_metadata(())
        yield from self._responses
        self.may_end.wait(PATIENCE_S)
        context.abort_with_status(to_status(DilocoError(Reason.NOT_LEADING, "ask another")))

    def serialize_late(self, message):
        """Ends the call between gRPC's check that it is open and the write of ``b"late"``."""
        if message == b"late":
            self.may_end.set()
            self._has_ended.wait(PATIENCE_S)
            # No event marks the status's arrival. If it takes longer, the write merely succeeds.
            time.sleep(0.02)
        return message


@contextlib.asynccontextmanager
async def refusing(shape, responses=()):
    """Provides a method whose call is refused just before it writes ``b"late"``."""
    refuser = Refuser(responses)
    methods = {"Refuse": grpc.stream_stream_rpc_method_handler(refuser.serve)}
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("test", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            async with (
                open_channel(f"127.0.0.1:{port}", "test") as channel,
                asyncio.timeout(PATIENCE_S),
            ):
                yield getattr(channel, shape)(METHOD, request_serializer=refuser.serialize_late)
        finally:
            refuser.may_end.set()
            server.stop(0).wait()


async def reason_of(call):
    return (await refusal(call.read() if hasattr(call, "read") else call)).reason


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_refusal_survives_the_late_write_of_an_iterator(shape):
    async def requests():
        await call.initial_metadata()
        yield b"late"

    async with refusing(shape) as method:
        call = method(requests())
        await call._async_request_poller
        assert await reason_of(call) is Reason.NOT_LEADING


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_refusal_survives_a_late_write(shape):
    async with refusing(shape) as method:
        call = method()
        await call.initial_metadata()
        await call.write(b"late")
        await call.done_writing()
        assert await reason_of(call) is Reason.NOT_LEADING


async def test_a_late_write_neither_waits_for_unread_responses_nor_loses_them():
    async with refusing("stream_stream", [b"one", b"two"]) as method:
        call = method()
        await call.initial_metadata()
        await call.write(b"late")
        responses = aiter(call)
        assert [await anext(responses), await anext(responses)] == [b"one", b"two"]
        assert (await refusal(anext(responses))).reason is Reason.NOT_LEADING


async def test_an_operation_that_grpc_does_not_start_still_fails():
    async with refusing("stream_stream") as method:
        call = method()
        await call.initial_metadata()
        await call.done_writing()
        with pytest.raises(grpc.aio.InternalError, match="TOO_MANY_OPERATIONS"):
            await call._cython_call.send_receive_close()
