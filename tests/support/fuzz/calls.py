"""Makes calls with raw bytes and classifies their outcomes."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio
from google.protobuf.descriptor import MethodDescriptor

from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.support.fuzz.mutate import decoded

TICKS: Final = 40
TICK_S: Final = 0.5
"""Whoever says all that it has to say, and half closes, is answered within so many of these. A
process that gets no processor for a while gets none of them meanwhile."""

LINGER_S: Final = 0.01
"""How long who watches, or waits for what others do, is listened to."""

WAITING: Final = frozenset(
    {"Watch", "OpenStripe", "Recover", "TakeSnapshot", "RollBackFragment", "FetchBuffers"}
)
"""What has no end, or only one that others bring about."""

OK: Final = "OK"
WENT: Final = "went away"
HUNG: Final = "no answer"


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The outcome of a call.

    Attributes:
        code: a reason code (for a push, the one in its response), or `OK`, `WENT`, `HUNG`.
        text: the message of an error.
    """

    code: str
    text: str = ""


def path_of(method: MethodDescriptor) -> str:
    """A method as gRPC names it."""
    return f"/{method.containing_service.full_name}/{method.name}"


async def exchange(
    channel: grpc.aio.Channel,
    method: MethodDescriptor,
    messages: Sequence[bytes],
    *,
    first: Callable[[bytes], Sequence[bytes]] | None = None,
    goes: bool = False,
    ends: bool = False,
) -> Answer:
    """Sends messages, closes, and reads all answers.

    Args:
        channel: the channel to call on.
        method: the RPC.
        messages: serialized, or what stands for that; a unary call sends the first one.
        first: builds the messages from the first response, if the server sends first.
        goes: whether to cancel the call midway.
        ends: whether the call must end by itself, even if it waits for what others do.
    """
    waits = goes or (not ends and (method.name in WAITING or _needs_partner(method, messages)))
    talk = _talk(channel, method, messages, first)
    try:
        if waits:
            async with asyncio.timeout(LINGER_S):
                answer = await talk
        else:
            answer = await patiently(talk)
    except TimeoutError:
        return Answer(code=WENT if waits else HUNG)
    except grpc.aio.AioRpcError as error:
        told = error_from_rpc(error)
        return Answer(code=str(told.reason), text=told.message)
    return Answer(code=_code_of(method.name, answer))


def _needs_partner(method: MethodDescriptor, messages: Sequence[bytes]) -> bool:
    """Whether this is one of several streams of a push, which waits for the others by design."""
    request = decoded(pb.PushRequest, messages[0]) if method.name == "Push" and messages else None
    if not isinstance(request, pb.PushRequest):
        return False
    header = request.header
    if header.kind in (pb.PUSH_KIND_STRIPE, pb.PUSH_KIND_PART, pb.PUSH_KIND_RANGE):
        return True
    # A leader without shards takes the fragment as one range, on a stream of its own.
    return bool(header.encoding.parts) or len(header.ranges) == 1


async def _talk(
    channel: grpc.aio.Channel,
    method: MethodDescriptor,
    messages: Sequence[bytes],
    first: Callable[[bytes], Sequence[bytes]] | None,
) -> bytes:
    """Returns the outcome. Cancelling this cancels the call."""
    name = path_of(method)
    call: Any
    if not method.client_streaming:
        kind = channel.unary_stream if method.server_streaming else channel.unary_unary
        call = kind(name)(messages[0] if messages else b"")
    elif not method.server_streaming:
        call = channel.stream_unary(name)(_all(messages))
    else:
        call = channel.stream_stream(name)()
    try:
        if method.client_streaming and method.server_streaming:
            await _speak(call, messages, first)
        return await _listen(call, is_stream=method.server_streaming)
    finally:
        call.cancel()


async def patiently[T](work: Coroutine[Any, Any, T]) -> T:
    """Waits for something; raises TimeoutError where it does not come."""
    task = asyncio.ensure_future(work)
    try:
        for _ in range(TICKS):
            done, _ = await asyncio.wait((task,), timeout=TICK_S)
            if done:
                return task.result()
        raise TimeoutError
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def _code_of(rpc: str, answer: bytes) -> str:
    """Returns the code of a successful response."""
    if rpc != "Push":
        return OK
    response = pb.PushResponse.FromString(answer)
    if response.outcome == pb.PUSH_OUTCOME_RESUME:
        return "RESUME"
    return response.reason or OK


async def _speak(
    call: Any,
    messages: Sequence[bytes],
    first: Callable[[bytes], Sequence[bytes]] | None,
) -> None:
    if first is not None:
        answer = await call.read()
        messages = first(answer) if isinstance(answer, bytes) else messages
    # If the server ends the call early, the reason arrives with the read.
    with contextlib.suppress(asyncio.InvalidStateError, grpc.aio.UsageError):
        for message in messages:
            await call.write(message)
        await call.done_writing()


async def _listen(call: Any, *, is_stream: bool) -> bytes:
    """Returns the outcome of a unary call, or reads a stream to its end."""
    if not is_stream:
        return bytes(await call)
    while await call.read() is not grpc.aio.EOF:
        """An error is raised."""
    return b""


async def _all(messages: Sequence[bytes]) -> AsyncIterator[bytes]:
    for message in messages:
        yield message


async def in_parallel(calls: Sequence[Callable[[], Awaitable[Answer]]], width: int) -> list[Answer]:
    """Makes calls, so many at a time; answers in their order."""
    room = asyncio.Semaphore(width)

    async def one(call: Callable[[], Awaitable[Answer]]) -> Answer:
        async with room:
            return await call()

    return list(await asyncio.gather(*(one(call) for call in calls)))
