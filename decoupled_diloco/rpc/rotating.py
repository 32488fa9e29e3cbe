"""A connection that picks up new certificates without dropping calls in flight."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.calls import count_call
from decoupled_diloco.rpc.channel import (
    DEAD_CONNECTION,
    ChannelOpener,
    error_from_rpc,
    open_channel,
    parse_address,
)
from decoupled_diloco.rpc.raw_chunks import with_raw_chunks
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.v1 import admin_pb2_grpc, synchronizer_pb2_grpc

type Stream[T] = grpc.aio.UnaryStreamCall[Any, T] | grpc.aio.StreamStreamCall[Any, T]


@dataclass(slots=True, eq=False)
class ChannelStubs:
    """A gRPC channel and its stubs.

    Attributes:
        credentials: the credentials that the channel was opened with, or None for plaintext.
        channel: the channel.
        synchronizer: stub of the synchronizer's service.
        admin: stub of the admin service.
        num_control_dead: the control connection's `num_dead` when the channel was opened.
        num_calls: calls in flight.
    """

    credentials: grpc.ChannelCredentials | None
    channel: grpc.aio.Channel
    synchronizer: synchronizer_pb2_grpc.SynchronizerServiceAsyncStub
    admin: admin_pb2_grpc.AdminServiceAsyncStub
    num_control_dead: int
    num_calls: int = 0


class RotatingConnection:
    """Makes calls to one address over a dedicated TCP connection.

    gRPC reads a client's certificates once per channel. After the files change, the next call
    therefore opens a new channel. The old channel closes when its last call ends.

    A closed channel keeps reconnecting while any of its calls is referenced. Errors are kept for a
    while, so they must not reference a call through their context or their frames.

    Args:
        address: ``host:port`` of the synchronizer.
        purpose: see ``channel_options``.
        security: TLS and authentication settings.
        opener: opens the gRPC channels.
        control: the control connection to the same address, which notices a dead path sooner. The
            next call after that opens a new channel here too.

    Attributes:
        num_dead: how often a call has found this connection dead.

    Raises:
        UsageError: as ``open_channel``.
    """

    def __init__(
        self,
        address: str,
        purpose: str,
        security: Security,
        opener: ChannelOpener = open_channel,
        *,
        control: RotatingConnection | None = None,
    ) -> None:
        self.num_dead = 0
        self._control = control
        self._opener = opener
        self._address = address
        self._purpose = purpose
        self._security = security
        self._examiner = Examiner(parse_address(address), security)
        self._left: set[ChannelStubs] = set()
        self._link = self._opened()

    async def ask[T](self, call: Callable[[ChannelStubs], Awaitable[T]]) -> T:
        """Makes a call with a single response.

        Raises:
            DilocoError: the peer's error, or UNAVAILABLE or TLS_FAILED if it did not respond.
        """
        try:
            async with self._calling() as link:
                return await call(link)
        except grpc.aio.AioRpcError as error:
            failed = error_from_rpc(error)
        except asyncio.CancelledError:
            _raise_closed()
            raise
        raise await self._on_failed(failed)

    async def stream[T](self, call: Callable[[ChannelStubs], Stream[T]]) -> AsyncGenerator[T]:
        """Makes a call with a stream of responses.

        Raises:
            DilocoError: as ``ask``.
        """
        failed = None
        try:
            async with self._calling() as link:
                in_flight = call(link)
                try:
                    async for response in in_flight:
                        self._security.look()
                        yield response
                finally:
                    in_flight.cancel()
                    del in_flight
        except grpc.aio.AioRpcError as error:
            failed = error_from_rpc(error)
        except asyncio.CancelledError:
            _raise_closed()
            raise
        if failed is not None:
            raise await self._on_failed(failed)

    async def aclose(self) -> None:
        """Closes all channels. Calls in flight end with UNAVAILABLE."""
        for link in (*self._left, self._link):
            await link.channel.close()
        self._left.clear()

    async def _on_failed(self, error: DilocoError) -> DilocoError:
        self.num_dead += error.details.get("cause") == DEAD_CONNECTION
        return await self._examiner.explain(error)

    def _num_control_dead(self) -> int:
        return 0 if self._control is None else self._control.num_dead

    def _opened(self) -> ChannelStubs:
        # Read the credentials first. If the files change in between, the next call reopens.
        credentials = self._security.channel_credentials()
        channel = self._opener(self._address, self._purpose, self._security)
        return ChannelStubs(
            credentials=credentials,
            channel=channel,
            synchronizer=synchronizer_pb2_grpc.SynchronizerServiceStub(with_raw_chunks(channel)),
            admin=admin_pb2_grpc.AdminServiceStub(channel),
            num_control_dead=self._num_control_dead(),
        )

    @asynccontextmanager
    async def _calling(self) -> AsyncGenerator[ChannelStubs]:
        """Provides the channel for a new call, and counts the call until it ends."""
        count_call()
        self._security.look()
        link = self._link
        may_be_dead = link.num_control_dead != self._num_control_dead()
        if may_be_dead or self._security.channel_credentials() is not link.credentials:
            self._left.add(link)
            link = self._link = self._opened()
        link.num_calls += 1
        try:
            yield link
        finally:
            link.num_calls -= 1
            for left in [left for left in self._left if not left.num_calls]:
                self._left.discard(left)
                await left.channel.close()


def _raise_closed() -> None:
    """Raises ``UNAVAILABLE`` if a closed channel caused the cancellation, not the caller."""
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        raise DilocoError(Reason.UNAVAILABLE, "the connection was closed") from None
