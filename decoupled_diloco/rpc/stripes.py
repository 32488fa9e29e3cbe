"""Striping, which spreads one payload over several TCP connections.

One connection carries at most a send buffer per round trip: with Linux's default of 4 MiB, that is
335 Mbit/s at 100 ms. A transfer has a main stream, and a stripe on each extra connection.

A stripe only carries chunks. The sender's `Dealer` hands them out, and the main stream tells the
receiver's `Collector` where each one is. They are read in order, so flow control is the only
buffer. A push needs neither, because its receiver takes chunks in any order.
"""

import asyncio
import itertools
import secrets
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import aclosing, suppress
from typing import Final

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.raw_chunks import BulkMessage, raw_message
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.tasks import is_set_within
from decoupled_diloco.v1 import types_pb2

MAX_CONNECTIONS: Final = 8
"""The most connections that carry one payload, including the main stream's."""

MAX_STRIPES: Final = MAX_CONNECTIONS - 1

SEND_BUFFER_BYTES: Final = 4 * 1024 * 1024
"""Linux's default limit of the bytes that one connection has in flight."""

MAX_STRIPED_SIBLINGS: Final = 2
"""With more ranks of an island at one shard, each uses only its own connection."""

MIN_STRIPED_BYTES: Final = SEND_BUFFER_BYTES
"""A smaller payload fits into one connection's send buffer and is never striped."""

STRIPE_CHUNK_BYTES: Final = 256 * 1024
"""Bytes per chunk of a striped payload.

Only whole chunks count as progress, and each connection gets only a share of a slow link.
"""

STANDBY: Final = "standby"
"""The ``watcher_id`` in the stripes of a standby and of its shards."""

PATIENCE_S: Final = 30.0
"""Seconds to wait for a chunk that the main stream has referred to."""

_CONNECT_S: Final = 1.0
"""Seconds that the first large payload waits for the stripes that are expected."""

_LOST: Final = "an extra connection was lost during a transfer"

_Piece = tuple[int, Payload]
"""The offset and the bytes of a chunk."""


def new_transfer_id() -> int:
    """Returns a number by which stripes find their main stream. No other peer can guess it."""
    return secrets.randbits(64) | 1


def is_stripe_lost(error: DilocoError) -> bool:
    """Whether a transfer ended only because an extra connection was lost."""
    return error.reason is Reason.TRUNCATED and error.message == _LOST


def pieces_of(payload: Payload, offset: int = 0) -> Iterator[_Piece]:
    """Cuts bytes that begin at an offset into the chunks of a striped payload."""
    view = memoryview(payload)
    for at in range(0, len(view), STRIPE_CHUNK_BYTES):
        yield offset + at, view[at : at + STRIPE_CHUNK_BYTES]


class Dealer:
    """The sending end of a transfer's stripes, of which ``num_expected`` are being opened."""

    def __init__(self, num_expected: int) -> None:
        self._num_expected = min(num_expected, MAX_STRIPES)
        self._queues: dict[int, asyncio.Queue[_Piece | None]] = {}
        self._complete = asyncio.Event()

    async def serve[Bulk: BulkMessage](self, number: int, kind: type[Bulk]) -> AsyncGenerator[Bulk]:
        """Yields the chunks of one stripe until `close`.

        Raises:
            DilocoError: MALFORMED if the number is in use.
        """
        if number in self._queues:
            raise _in_use(number)
        queue = self._queues[number] = asyncio.Queue()
        if len(self._queues) >= self._num_expected:
            self._complete.set()
        try:
            while True:
                piece = await queue.get()
                queue.task_done()
                if piece is None:
                    return
                yield raw_message(kind, *piece)
        finally:
            del self._queues[number]
            while not queue.empty():
                queue.get_nowait()
                queue.task_done()

    async def numbers(self) -> list[int]:
        """Returns the stripes that are open. The first call waits briefly for the others."""
        if self._num_expected:
            await is_set_within(self._complete, _CONNECT_S)
            self._num_expected = 0
        # The newest, because an older one may be a broken stream that they replace.
        return list(self._queues)[-MAX_STRIPES:]

    async def give(self, number: int, piece: _Piece) -> None:
        """Passes a chunk to a stripe. If the stripe is gone, the receiver misses the chunk."""
        if (queue := self._queues.get(number)) is not None:
            await queue.join()
            queue.put_nowait(piece)

    async def spread[Bulk: BulkMessage](
        self, kind: type[Bulk], messages: AsyncGenerator[Bulk]
    ) -> AsyncGenerator[Bulk]:
        """Yields a main stream, with references in place of the chunks that stripes carry."""
        turns = itertools.count()
        async with aclosing(messages):
            async for message in messages:
                data = message.chunk.data if self._queues or self._num_expected else b""
                if len(data) < STRIPE_CHUNK_BYTES:
                    yield message
                    continue
                for piece in pieces_of(data, message.chunk.offset_bytes):
                    streams = [0, *await self.numbers()]
                    if number := streams[next(turns) % len(streams)]:
                        await self.give(number, piece)
                        yield kind(chunk=types_pb2.Chunk(stripe=number))
                    else:
                        yield raw_message(kind, *piece)

    def close(self) -> None:
        """Ends every stripe after the chunks that it was dealt."""
        for queue in self._queues.values():
            queue.put_nowait(None)


class Collector:
    """The receiving end of a transfer's stripes."""

    def __init__(self) -> None:
        self._queues: dict[int, asyncio.Queue[_Piece | None]] = {}
        self._ended: set[int] = set()

    def add(self, number: int) -> None:
        """Admits a stripe. Raises DilocoError MALFORMED if the number has been used."""
        if number in self._queues:
            raise _in_use(number)
        self._queues[number] = asyncio.Queue(1)

    async def read[Bulk: BulkMessage](self, number: int, messages: AsyncIterator[Bulk]) -> None:
        """Reads an admitted stripe to its end. Raises MALFORMED unless it has only chunks."""
        queue = self._queues[number]
        try:
            async for message in messages:
                if not message.HasField("chunk"):
                    raise malformed("a stripe may carry only chunks")
                await queue.put((message.chunk.offset_bytes, message.chunk.data))
        finally:
            self._ended.add(number)
            if queue.empty():
                queue.put_nowait(None)

    async def take[Bulk: BulkMessage](self, number: int, kind: type[Bulk], limit_s: float) -> Bulk:
        """Returns the next chunk of a stripe.

        Raises:
            DilocoError: TRUNCATED if the stripe has ended or is silent for ``limit_s`` seconds;
                MALFORMED if it is unknown.
        """
        if (queue := self._queues.get(number)) is None:
            raise malformed("a transfer names a stripe that was never opened")
        if number not in self._ended or not queue.empty():
            with suppress(TimeoutError):
                async with asyncio.timeout(limit_s):
                    if (piece := await queue.get()) is not None:
                        return raw_message(kind, *piece)
        self._on_lost()
        raise DilocoError(Reason.TRUNCATED, _LOST)

    async def resolve[Bulk: BulkMessage](self, message: Bulk) -> Bulk:
        """Returns a main stream's message, or the chunk that it refers to. Raises as `take`."""
        if number := message.chunk.stripe:
            return await self.take(number, type(message), PATIENCE_S)
        return message

    async def gather[Bulk: BulkMessage](
        self, messages: AsyncIterator[Bulk]
    ) -> AsyncGenerator[Bulk]:
        """Undoes `Dealer.spread`, except that chunks stay smaller. Raises as `take`."""
        async for message in messages:
            yield await self.resolve(message)

    def _on_lost(self) -> None:
        """Called when a chunk does not arrive."""


def _in_use(number: int) -> DilocoError:
    return malformed(f"stripe {number} of this transfer is already open")
