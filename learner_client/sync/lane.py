"""One end of a lane, which carries optimizer state from a donor to a recovering learner.

For each window of the state, both ends make a ``Recover`` call to the same shard, relay or leader,
which passes the bytes from one call to the other. The window's digest travels separately, on the
recovery's main stream through the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Final

import numpy as np
import xxhash

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload, chunk_messages
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync.routes import CHUNK_PATIENCE_S, Routes

MAX_WINDOW_BYTES: Final = 1 << 28
DIGEST_BYTES: Final = 16
END: Final = b"."
"""The main stream's last byte. The leader ends a recovery there, so it follows the last window."""


class Lane:
    """One window's call. Both methods raise ``NO_PROGRESS``, which fails only this attempt.

    Args:
        routes: this process's connections.
        address: the shard or relay that the lane passes through; empty for the leader.
        hello: names the learner and the window.
    """

    def __init__(self, routes: Routes, address: str, hello: pb.RecoverHello) -> None:
        self._routes = routes
        self._address = address
        self._hello = hello

    async def send(self, window: Payload) -> None:
        """Sends a window. It needs no timeout, because the leader ends a donation that stalls."""

        async def requests() -> AsyncIterator[pb.RecoverRequest]:
            hello = pb.RecoverHello(donor=True)
            hello.MergeFrom(self._hello)
            yield pb.RecoverRequest(hello=hello)
            for message in chunk_messages(pb.RecoverRequest, window):
                yield message

        async with self._call(requests()) as responses:
            await anext(responses, None)  # Waits for the call to end.

    async def receive(self, num_bytes: int, digest: bytes) -> memoryview:
        """Returns a window, in writable memory, if it has this size and XXH3-128."""

        async def requests() -> AsyncIterator[pb.RecoverRequest]:
            yield pb.RecoverRequest(hello=self._hello)

        window = memory.empty(num_bytes, np.uint8).data
        num_received = 0
        async with self._call(requests()) as responses:
            while (response := await _next_in_time(responses)) is not None:
                # Surplus bytes are cut off, so that a sender cannot overrun the window.
                data = response.chunk.data[: num_bytes - num_received]
                window[num_received : num_received + len(data)] = data
                num_received += len(data)
            if num_received < num_bytes or xxhash.xxh3_128_digest(window) != digest:
                raise DilocoError(Reason.CORRUPT, "a window does not match its digest")
        return window

    @contextlib.asynccontextmanager
    async def _call(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncIterator[AsyncGenerator[pb.RecoverResponse, None]]:
        """Yields a call's responses. Any error becomes ``NO_PROGRESS``.

        The learner would take one such as ``UNAVAILABLE`` for the loss of its leader.
        """
        try:
            transport = await self._routes.transport_to(self._address)
            async with contextlib.aclosing(transport.recover(requests)) as responses:
                yield responses
        except DilocoError as error:
            raise DilocoError(
                Reason.NO_PROGRESS, f"a lane of inner state failed: {error}"
            ) from None


async def _next_in_time(responses: AsyncIterator[pb.RecoverResponse]) -> pb.RecoverResponse | None:
    try:
        async with asyncio.timeout(CHUNK_PATIENCE_S):
            return await anext(responses, None)
    except TimeoutError:
        raise DilocoError(Reason.UNAVAILABLE, f"nothing came for {CHUNK_PATIENCE_S:g} s") from None
