"""Keeps the status of a call that ends while its client is still writing.

A write fails if the server has just ended the call. ``grpc.aio`` then replaces the server's status
with INTERNAL, "Internal error from Core" (https://github.com/grpc/grpc/issues/36066), so a refusal
looks like a broken connection. Here such a write is dropped, like one that the server never read,
and the response or the next read reports how the call ended.

No public hook lies between the write and the status, so this wraps a private attribute of each
call. Other gRPC channels in the process are not affected.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Self, cast

import grpc.aio

_NOT_STARTED: Final = "grpc_call_start_batch"
"""Marks a misuse, such as two writes at once. It does not end the call, so no status follows."""


def keeping_statuses(channel: grpc.aio.Channel) -> grpc.aio.Channel:
    """Returns a channel on which a failed write does not replace the status of its call."""
    return cast("grpc.aio.Channel", _Channel(channel))


class _Wrapper:
    def __init__(self, wrapped: object) -> None:
        self._wrapped: Any = wrapped

    def __getattr__(self, name: str) -> object:
        return getattr(self._wrapped, name)


class _Channel(_Wrapper):
    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._wrapped.close()

    def stream_unary(self, *arguments: object, **options: object) -> Callable[..., object]:
        return partial(_start_call, self._wrapped.stream_unary(*arguments, **options))

    def stream_stream(self, *arguments: object, **options: object) -> Callable[..., object]:
        return partial(_start_call, self._wrapped.stream_stream(*arguments, **options))


def _start_call(
    method: Callable[..., object], request_iterator: object = None, **options: object
) -> object:
    call = method(request_iterator, **options)
    if hasattr(call, "_cython_call"):  # A later gRPC may be built differently.
        call._cython_call = _CoreCall(call._cython_call, has_iterator=request_iterator is not None)
    return call


class _CoreCall(_Wrapper):
    def __init__(self, wrapped: object, *, has_iterator: bool) -> None:
        super().__init__(wrapped)
        self._has_iterator = has_iterator

    def send_serialized_message(self, *arguments: object) -> Awaitable[None]:
        return self._send(self._wrapped.send_serialized_message(*arguments))

    def send_receive_close(self) -> Awaitable[None]:
        return self._send(self._wrapped.send_receive_close())

    async def _send(self, sending: Awaitable[None]) -> None:
        try:
            await sending
        except grpc.aio.InternalError as error:
            if _NOT_STARTED in str(error):
                raise
            # Waiting keeps gRPC from draining the iterator. A caller of `write` must not wait,
            # because the status arrives only after it has read the responses before it.
            if self._has_iterator:
                await self._wrapped.status()
