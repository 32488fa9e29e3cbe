"""An in-memory transport that calls a synchronizer's servicers directly, in one event loop.

It uses no threads, sockets or timers. Results depend only on the order of the loop's ready queue,
so a scripted fleet is deterministic. As over gRPC, an aborted call becomes an ``AioRpcError`` and
then a ``DilocoError``.
"""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Coroutine
from typing import Any, Final, NoReturn

import grpc
import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import error_from_rpc
from decoupled_diloco.v1 import admin_pb2, buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from tests.simulation.harness.context import AbortedError, MemoryContext, Metadata

_MAX_WAITING: Final = 16
"""Messages that a stream buffers before its sender blocks."""


class CallContext(MemoryContext):
    """Adds the other ways to set a status, and the end of a call."""

    _done = False

    async def abort_with_status(self, status: grpc.Status) -> NoReturn:
        await self.abort(status.code, status.details, status.trailing_metadata or ())

    def set_trailing_metadata(self, trailing_metadata: Metadata) -> None:
        self._trailing_metadata = tuple(trailing_metadata)

    def set_code(self, code: grpc.StatusCode) -> None:
        self._code = code

    def set_details(self, details: str) -> None:
        self._details = details

    def done(self) -> bool:
        return self._done

    def finish(self) -> None:
        """Marks the call as done and runs its callbacks."""
        self._done = True
        for callback in self.done_callbacks:
            callback(self)

    def error(self) -> DilocoError:
        """The error with which the call ended, as a caller over gRPC would get it."""
        metadata = grpc.aio.Metadata(*self._trailing_metadata)
        return error_from_rpc(
            grpc.aio.AioRpcError(self._code, grpc.aio.Metadata(), metadata, self._details)
        )


class InMemoryTransport:
    """Calls servicer objects as if over a network; see ``GrpcTransport``.

    Messages are handed over, not copied: neither side may change one after sending it.

    Args:
        service: the synchronizer's servicer.
        admin: its admin servicer; None if ``get_run`` is not needed.
    """

    def __init__(self, service: Any, admin: Any = None) -> None:
        self._service = service
        self._admin = admin
        self._handlers: set[asyncio.Task[Any]] = set()

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """See ``GrpcTransport``."""
        if self._admin is None:
            raise DilocoError(Reason.UNIMPLEMENTED, "this transport has no admin service")
        admin = self._admin
        return await self._unary(lambda context: admin.GetRun(request, context))

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.Join(request, context))

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        """See ``GrpcTransport``."""
        return self._stream(lambda context: self._service.Report(requests, context), requests)

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.Push(requests, context), requests)

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """See ``GrpcTransport``."""
        return self._stream(lambda context: self._service.Watch(request, context))

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
        """See ``GrpcTransport``."""
        return self._stream(lambda context: self._service.FetchRange(request, context))

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.OfferStripes(request, context))

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.LendCut(request, context))

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.GetSeedProgress(request, context))

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.LeaseData(request, context))

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """See ``GrpcTransport``."""
        return self._stream(lambda context: self._service.Recover(requests, context), requests)

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """See ``GrpcTransport``."""
        return await self._unary(lambda context: self._service.Leave(request, context))

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """See ``GrpcTransport``."""
        return await self._unary(
            lambda context: self._service.OfferBuffers(requests, context), requests
        )

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse]:
        """See ``GrpcTransport``."""
        return self._stream(lambda context: self._service.FetchBuffers(request, context))

    async def aclose(self) -> None:
        """See ``GrpcTransport``."""
        for handler in list(self._handlers):
            handler.cancel()
        await asyncio.gather(*self._handlers, return_exceptions=True)

    async def _unary[T](
        self,
        call: Callable[[CallContext], Coroutine[Any, Any, T]],
        requests: AsyncIterator[Any] | None = None,
    ) -> T:
        """Runs a handler in a task of its own, as a server does."""
        context = CallContext()
        handler = self._start(call(context), context)
        try:
            await asyncio.wait((handler,))
        finally:
            await _end(handler, requests)
        _raise_outcome(handler, context)
        return handler.result()

    async def _stream[T](
        self,
        call: Callable[[CallContext], AsyncIterator[T]],
        requests: AsyncIterator[Any] | None = None,
    ) -> AsyncGenerator[T]:
        """Runs a handler in a task of its own; at most ``_MAX_WAITING`` responses wait."""
        context = CallContext()
        responses: asyncio.Queue[T | None] = asyncio.Queue(_MAX_WAITING)

        async def handle() -> None:
            try:
                async for response in call(context):
                    await responses.put(response)
            finally:
                with contextlib.suppress(asyncio.QueueFull):
                    responses.put_nowait(None)

        handler = self._start(handle(), context)
        try:
            while not (responses.empty() and handler.done()):
                response = await responses.get()
                if response is not None:
                    yield response
        finally:
            await _end(handler, requests)
        _raise_outcome(handler, context)

    def _start[T](self, handle: Coroutine[Any, Any, T], context: CallContext) -> asyncio.Task[T]:
        handler = asyncio.get_running_loop().create_task(handle)
        self._handlers.add(handler)
        handler.add_done_callback(self._handlers.discard)
        handler.add_done_callback(lambda _: context.finish())
        return handler


async def _end(handler: asyncio.Task[Any], requests: AsyncIterator[Any] | None) -> None:
    """Cancels a handler that is still running and closes its request stream."""
    if not handler.done():
        handler.cancel()
        await asyncio.wait((handler,))
    if not handler.cancelled():
        handler.exception()  # Mark the exception as retrieved, in case the caller has gone.
    if isinstance(requests, AsyncGenerator):
        # A servicer's reader task may still be running the generator.
        with contextlib.suppress(RuntimeError):
            await requests.aclose()


def _raise_outcome(handler: asyncio.Task[Any], context: CallContext) -> None:
    """Raises the call's error, if it failed."""
    if handler.cancelled():
        raise DilocoError(Reason.UNAVAILABLE, "the connection was closed")
    error = handler.exception()
    if isinstance(error, AbortedError) or (
        error is None and context.code() is not grpc.StatusCode.OK
    ):
        raise context.error()
    if error is not None:
        raise DilocoError(
            Reason.INTERNAL, f"the synchronizer failed: {type(error).__name__}: {error}"
        ) from error
