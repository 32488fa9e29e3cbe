"""Turns the errors of a handler into the status of its RPC."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, NoReturn

import grpc.aio
from google.protobuf.message import DecodeError

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import abort
from decoupled_diloco.rpc.wire import malformed

logger = logging.getLogger(__name__)

Context = grpc.aio.ServicerContext[Any, Any]
Rpc = Callable[..., Any]


async def refuse(context: Context, error: Exception) -> NoReturn:
    """Ends an RPC with an error status. An unexpected exception is logged and sent as INTERNAL."""
    answer = error
    if isinstance(error, DecodeError):
        answer = malformed("the message cannot be decoded as protobuf")
    elif not isinstance(error, DilocoError):
        logger.error("an RPC failed", exc_info=error)
        answer = DilocoError(Reason.INTERNAL, "the synchronizer failed; see its log")
    _drop_tracebacks(error)
    assert isinstance(answer, DilocoError), "one of the three"
    await abort(context, answer)


def _drop_tracebacks(error: BaseException) -> None:
    """Lets go of the frames of an error and its causes, which hold the failed call's messages.

    The frames must not be cleared. An error that ends many streams, or that came through a future,
    also lists frames of other tasks, and clearing a suspended frame closes its coroutine.
    """
    seen: set[int] = set()
    chain = [error]
    while chain:
        link = chain.pop()
        seen.add(id(link))
        link.__traceback__ = None
        chain += [x for x in (link.__cause__, link.__context__) if x and id(x) not in seen]


def unary[S, R, T](
    handle: Callable[[S, R], Awaitable[T]],
) -> Callable[[S, R, Context], Coroutine[Any, Any, T]]:
    """Turns a servicer's method that raises errors into an RPC with one response."""

    async def serve(service: S, request: R, context: Context) -> T:
        try:
            return await handle(service, request)
        except Exception as error:
            await refuse(context, error)

    return serve


def streaming[S, R, T](
    handle: Callable[[S, R], AsyncIterator[T]],
) -> Callable[[S, R, Context], AsyncIterator[T]]:
    """Like `unary`, for a stream of responses."""

    async def serve(service: S, request: R, context: Context) -> AsyncIterator[T]:
        try:
            async for message in handle(service, request):
                yield message
        except Exception as error:
            await refuse(context, error)

    return serve
