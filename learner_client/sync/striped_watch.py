"""Receives large updates over several connections, and yields their chunks in order.

Headers and markers arrive only on the main stream. A header names the stripes that take turns with
the main stream, so reading in the same turns restores the order without a buffer.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.transport.base import Transport
from learner_client.transport.stripes import ExtraConnection, extra_connections
from learner_client.transport.tasks import cancel

PATIENCE_S: Final = 2.0
"""Seconds to wait for a stripe's chunk, in addition to `_SLOWER` times the longest wait so far."""

_SLOWER: Final = 4
_LOST: Final = "an extra connection was lost during an update"

_Chunks = asyncio.Queue[pb.WatchResponse | None]


def watch(
    transport: Transport, request: pb.WatchRequest, largest_bytes: int
) -> AsyncGenerator[pb.WatchResponse, None]:
    """Like `Transport.watch`, but stripes updates of up to ``largest_bytes`` where that pays.

    Raises:
        DilocoError: also TRUNCATED if an extra connection is lost in the middle of an update. The
            caller should watch again, which resends that update on one connection.
    """
    return _StripedWatch(request).run(transport, largest_bytes)


def is_stripe_lost(error: DilocoError) -> bool:
    """Whether a watch ended only because an extra connection was lost."""
    return error.reason is Reason.TRUNCATED and error.message == _LOST


class _StripedWatch:
    def __init__(self, request: pb.WatchRequest) -> None:
        self._request = pb.WatchRequest()
        self._request.CopyFrom(request)
        self._numbers = itertools.count(1)
        self._stripes: dict[int, tuple[ExtraConnection, _Chunks]] = {}

    async def run(
        self, transport: Transport, largest_bytes: int
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        pool, request = extra_connections(transport), self._request
        # A range is fetched in every round, which must not cost another round trip each time.
        asks_again = not request.HasField("range")
        extras = [] if pool is None else await pool.choose(largest_bytes, asks_again=asks_again)
        if extras:
            request.transfer_id = secrets.randbits(64) | 1
            request.num_stripes = sum(not extra.rest_left_s for extra in extras)
        readers = [asyncio.create_task(self._keep_open(extra)) for extra in extras]
        try:
            async with aclosing(transport.watch(request)) as responses:
                async for response in responses:
                    yield response
                    if response.header.stripes:
                        async with aclosing(self._in_turns(response.header, responses)) as chunks:
                            async for chunk in chunks:
                                yield chunk
        finally:
            if readers:
                await cancel(*readers)

    async def _keep_open(self, extra: ExtraConnection) -> None:
        """Reads a stripe until the watch ends. After a failure it opens one with a new number."""
        while True:
            await asyncio.sleep(extra.rest_left_s)
            number, chunks = next(self._numbers), _Chunks(1)
            self._stripes[number] = extra, chunks
            try:
                await self._read(extra, number, chunks)
            except DilocoError as error:
                extra.record_failure(error)
            else:
                return
            finally:
                if chunks.empty():  # Otherwise the wait for the next chunk times out.
                    chunks.put_nowait(None)

    async def _read(self, extra: ExtraConnection, number: int, chunks: _Chunks) -> None:
        main = self._request
        request = pb.WatchRequest(
            watcher_id=main.watcher_id,
            incarnation=main.incarnation if main.HasField("incarnation") else None,
            fetch=types_pb2.UpdateName(),  # so that release 0.1.0 would send nothing
            transfer_id=main.transfer_id,
            stripe=number,
        )
        call = extra.calls.stream(lambda link: link.synchronizer.Watch(request))
        async with aclosing(call) as responses:
            async for response in responses:
                await chunks.put(response)

    async def _in_turns(
        self, header: pb.UpdateHeader, main: AsyncGenerator[pb.WatchResponse, None]
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yields the chunks of one update. The caller validates them."""
        if not self._stripes.keys() >= set(header.stripes):
            raise malformed("an update names a stripe that was never opened")
        stripes = [self._stripes[number] for number in header.stripes]
        loop, turns = asyncio.get_running_loop(), itertools.cycle([None, *stripes])
        num_bytes, longest_s = 0, 0.0
        while num_bytes < header.encoding.payload_bytes:
            began, stripe = loop.time(), next(turns)
            if stripe is None:
                if (response := await anext(main, None)) is None:
                    return
            elif (response := await _take(stripe[1], PATIENCE_S + _SLOWER * longest_s)) is None:
                # All of them rest, so that the next attempt cannot fail in the same way.
                for extra, _ in stripes:
                    extra.record_failure(_LOST)
                raise DilocoError(Reason.TRUNCATED, _LOST)
            if not response.HasField("chunk"):
                raise malformed("a striped update was interrupted by another message")
            longest_s = max(longest_s, loop.time() - began)
            num_bytes = response.chunk.offset_bytes + len(response.chunk.data)
            yield response
        for extra, _ in stripes:
            extra.record_success()


async def _take(chunks: _Chunks, limit_s: float) -> pb.WatchResponse | None:
    try:
        async with asyncio.timeout(limit_s):
            return await chunks.get()
    except TimeoutError:
        return None
