"""Passes the windows of a recovery from a rank of the donor to a rank of the recipient.

Between two islands, the inner state travels in lanes, one per pair of ranks, through the shards or
through a leader without shards. Inside a site, any two learners use lanes through its relays. Only
those two learners know the recovery's random key. Nothing is stored, and a slow recipient slows
only its own lane.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable
from typing import Final

from decoupled_diloco.codecs import MAX_PARTS
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.limits import StreamLimits, time_limit
from synchronizer_server.rpc.stripes import Rendezvous

_Chunks = asyncio.Queue[pb.RecoverResponse | None]
_BUFFERED_CHUNKS: Final = 2


class Lanes:
    """The windows that pass through one process."""

    def __init__(self, limits: StreamLimits) -> None:
        self._limits = limits
        self._recipients = Rendezvous[_Chunks]()

    async def serve(
        self, hello: pb.RecoverHello, requests: AsyncIterator[pb.RecoverRequest], limit_s: float
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """Receives a window from a donor, or yields its chunks to a recipient.

        Raises:
            DilocoError: NO_PROGRESS if either end is silent for ``limit_s`` seconds; MALFORMED;
                TOO_MANY_STREAMS.
        """
        key = hello.window.key, hello.window.number
        with self._limits.hold("lane", hello.learner_id, 2 * MAX_PARTS):
            if hello.donor:
                await self._take(key, requests, limit_s)
                return
            with self._recipients.offer(key, chunks := _Chunks(_BUFFERED_CHUNKS)):
                while (response := await _within(chunks.get(), limit_s)) is not None:
                    yield response

    async def _take(
        self, key: tuple[bytes, int], requests: AsyncIterator[pb.RecoverRequest], limit_s: float
    ) -> None:
        if (chunks := await self._recipients.find(key, limit_s)) is None:
            raise DilocoError(Reason.NO_PROGRESS, "no recipient has asked for this window")
        stream = aiter(requests)
        while (request := await _within(anext(stream, None), limit_s)) is not None:
            if request.WhichOneof("kind") != "chunk":
                raise malformed("only chunks may follow the hello of a window")
            await _within(chunks.put(pb.RecoverResponse(chunk=request.chunk)), limit_s)
        await _within(chunks.put(None), limit_s)


async def _within[T](work: Awaitable[T], limit_s: float) -> T:
    async with time_limit(limit_s, f"a window of inner state did not advance for {limit_s:g} s"):
        return await work
