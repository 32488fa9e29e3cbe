"""Ending one call with an error frees its messages, and disturbs no task that shares the error."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from typing import Any

import grpc
import pytest

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.rpc.answers import streaming, unary

pytestmark = pytest.mark.asyncio


class AbortedError(Exception):
    pass


class Context:
    """Keeps the exception of its abort, as gRPC does until the call's state is collected."""

    code: grpc.StatusCode | None = None

    async def abort(self, code: grpc.StatusCode, *_: object, **__: object) -> None:
        self.code = code
        self.error = AbortedError()
        raise self.error


class Message:
    pass


async def serve(work: Any) -> Context:
    context: Any = Context()
    with pytest.raises(AbortedError):
        await (answer if asyncio.iscoroutine(work) else drain)(context, work)
    return context


async def answer(context: Any, work: Any) -> None:
    await unary(lambda _service, _request: work)(None, None, context)


async def drain(context: Any, stream: AsyncIterator[object]) -> None:
    async for _ in streaming(lambda _service, _request: stream)(None, None, context):
        pass


async def test_a_stream_finishes_its_clean_up_after_another_has_ended_with_its_error() -> None:
    error = DilocoError(Reason.NOT_LEADING, "another synchronizer leads")
    may_end = asyncio.Event()
    cleaned = []

    async def stream(*, is_slow: bool) -> AsyncIterator[str]:
        yield "a message"
        try:
            raise error
        finally:
            if is_slow:
                await may_end.wait()
            cleaned.append(is_slow)

    slow = asyncio.create_task(serve(stream(is_slow=True)))
    quick = await asyncio.create_task(serve(stream(is_slow=False)))
    may_end.set()
    assert (await slow).code is quick.code is not None
    assert cleaned == [False, True]


async def test_a_task_that_handed_its_error_to_a_call_goes_on() -> None:
    lost: asyncio.Future[DilocoError] = asyncio.Future()
    may_go_on = asyncio.Event()

    async def stay_connected() -> str:
        try:
            raise DilocoError(Reason.UNAVAILABLE, "the shard is gone")
        except DilocoError as error:
            lost.set_result(error)
        await may_go_on.wait()
        return "reconnected"

    async def call() -> None:
        raise await lost

    connection = asyncio.create_task(stay_connected())
    await serve(call())
    may_go_on.set()
    assert await connection == "reconnected"


async def test_a_refused_call_frees_its_message_without_the_garbage_collector() -> None:
    held = []

    def decode(message: Message) -> None:
        raise ValueError(id(message))

    async def call() -> None:
        message = Message()
        held.append(weakref.ref(message))
        try:
            decode(message)
        except ValueError as cause:
            error = DilocoError(Reason.MALFORMED, "bad bytes")  # This frame and it form a cycle.
            raise error from cause

    gc.disable()
    try:
        context = await serve(call())
        assert isinstance(context.error.__context__, DilocoError)
        assert held[0]() is None
    finally:
        gc.enable()
