"""Turns the errors of a handler into the status of its RPC."""

from __future__ import annotations

import logging
import traceback
from collections.abc import AsyncIterator, Awaitable
from typing import Any, NoReturn, TypeVar

import grpc.aio
from google.protobuf.message import DecodeError

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import abort
from decoupled_diloco.rpc.wire import malformed

logger = logging.getLogger(__name__)

T = TypeVar("T")
Context = grpc.aio.ServicerContext[Any, Any]


async def refuse(context: Context, error: Exception) -> NoReturn:
    """Ends an RPC with a status: ours as it is, any other as INTERNAL (the log says more)."""
    answer = error
    if isinstance(error, DecodeError):
        answer = malformed("a message that is no protobuf of this protocol")
    elif not isinstance(error, DilocoError):
        logger.error("an RPC failed", exc_info=error)
        answer = DilocoError(Reason.INTERNAL, "the synchronizer failed; its log says more")
    # What the failed call held (whole messages of strangers) would live on with the exception. One
    # error may end many streams: frames of the others, which answer still, must not be among them.
    frames, error.__traceback__ = error.__traceback__, None
    traceback.clear_frames(frames)
    assert isinstance(answer, DilocoError), "one of the three"
    await abort(context, answer)


async def answer(context: Context, work: Awaitable[T]) -> T:
    """Awaits a unary answer; an error becomes a status."""
    try:
        return await work
    except Exception as error:
        await refuse(context, error)


async def answers(context: Context, work: AsyncIterator[T]) -> AsyncIterator[T]:
    """Yields a stream of answers; an error becomes a status."""
    try:
        async for message in work:
            yield message
    except Exception as error:
        await refuse(context, error)
