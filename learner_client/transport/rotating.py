"""A connection to one address that takes up new certificates without dropping what is under way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, Final, TypeVar

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import ChannelOpener, error_from_rpc, open_channel, parse_address
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import Examiner
from decoupled_diloco.v1 import admin_pb2_grpc, synchronizer_pb2_grpc
from learner_client.transport.calls import count_call

T = TypeVar("T")

Stream = grpc.aio.UnaryStreamCall[Any, T] | grpc.aio.StreamStreamCall[Any, T]

_CLOSED: Final = "the connection was closed"


@dataclass(slots=True, eq=False)
class Link:
    """A channel with what is called over it.

    Attributes:
        credentials: with which it was opened; None in plaintext.
        channel: the channel.
        synchronizer: stub of the synchronizer's service.
        admin: stub of the admin service.
        num_calls: calls under way.
    """

    credentials: grpc.ChannelCredentials | None
    channel: grpc.aio.Channel
    synchronizer: synchronizer_pb2_grpc.SynchronizerServiceAsyncStub
    admin: admin_pb2_grpc.AdminServiceAsyncStub
    num_calls: int = 0


class RotatingConnection:
    """Calls to one address, over a TCP connection of their own.

    gRPC reads a client's certificates once per channel. So once the files have changed, the next
    call opens another channel; the one before is closed when its last call has ended.

    A channel that is closed goes on connecting for as long as a call of it is referred to: errors,
    which are kept for a while, lead to none, neither by their context nor by their frames.

    Args:
        address: ``host:port`` of the synchronizer.
        purpose: see ``channel_options``.
        security: how it is protected.
        opener: opens the gRPC channels.

    Raises:
        UsageError: as ``open_channel``.
    """

    def __init__(
        self, address: str, purpose: str, security: Security, opener: ChannelOpener = open_channel
    ) -> None:
        self._opener = opener
        self._address = address
        self._purpose = purpose
        self._security = security
        self._examiner = Examiner(parse_address(address), security)
        self._left: set[Link] = set()
        self._link = self._opened()

    async def ask(self, call: Callable[[Link], Awaitable[T]]) -> T:
        """Makes a call with one answer.

        Raises:
            DilocoError: what the peer answered; UNAVAILABLE or TLS_FAILED where none did.
        """
        try:
            async with self._calling() as link:
                return await call(link)
        except grpc.aio.AioRpcError as error:
            failed = error_from_rpc(error)
        except asyncio.CancelledError:
            _raise_closed()
            raise
        raise await self._examiner.explain(failed)

    async def stream(self, call: Callable[[Link], Stream[T]]) -> AsyncGenerator[T, None]:
        """Makes a call with a stream of answers.

        Raises:
            DilocoError: as ``ask``.
        """
        failed = None
        try:
            async with self._calling() as link:
                under_way = call(link)
                try:
                    async for response in under_way:
                        self._security.look()
                        yield response
                finally:
                    under_way.cancel()
                    del under_way
        except grpc.aio.AioRpcError as error:
            failed = error_from_rpc(error)
        except asyncio.CancelledError:
            _raise_closed()
            raise
        if failed is not None:
            raise await self._examiner.explain(failed)

    async def aclose(self) -> None:
        """Closes everything; calls under way end with UNAVAILABLE."""
        for link in (*self._left, self._link):
            await link.channel.close()
        self._left.clear()

    def _opened(self) -> Link:
        # Before the channel: files that change in between make the next call open another one.
        credentials = self._security.channel_credentials()
        channel = self._opener(self._address, self._purpose, self._security)
        return Link(
            credentials=credentials,
            channel=channel,
            synchronizer=synchronizer_pb2_grpc.SynchronizerServiceStub(channel),
            admin=admin_pb2_grpc.AdminServiceStub(channel),
        )

    @asynccontextmanager
    async def _calling(self) -> AsyncGenerator[Link, None]:
        """The channel for a call that begins, which counts there until it has ended."""
        count_call()
        link = self._begun()
        try:
            yield link
        finally:
            await self._ended(link)

    def _begun(self) -> Link:
        self._security.look()
        link = self._link
        if self._security.channel_credentials() is not link.credentials:
            self._left.add(link)
            link = self._link = self._opened()
        link.num_calls += 1
        return link

    async def _ended(self, link: Link) -> None:
        link.num_calls -= 1
        for left in [left for left in self._left if not left.num_calls]:
            self._left.discard(left)
            await left.channel.close()


def _raise_closed() -> None:
    """Raises ``UNAVAILABLE`` where the channel was closed and nobody cancelled this task."""
    task = asyncio.current_task()
    if task is not None and not task.cancelling():
        raise DilocoError(Reason.UNAVAILABLE, _CLOSED) from None
