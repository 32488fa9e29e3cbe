"""Joins the extra streams (stripes) of a transfer with its main stream.

A stripe only carries chunks. The main stream makes every decision, so admission, budgets, deadlines
and validation do not depend on the number of connections. Stripes end with their main stream.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Hashable, Iterator
from contextlib import aclosing, closing, contextmanager, suppress
from typing import Final, Generic, TypeVar

from decoupled_diloco.codecs import Payload, Stager
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.rpc.raw_chunks import raw_message, raw_messages
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS, MIN_STRIPED_BYTES, STRIPE_CHUNK_BYTES
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.limits import HELLO_S

T = TypeVar("T")

_CONNECT_S: Final = 1.0
"""Seconds that a watch's first large update waits for the stripes that the watcher announced."""


class Rendezvous(Generic[T]):
    """Lets stripes find their main stream, whichever arrives first."""

    def __init__(self) -> None:
        self._open: dict[Hashable, T] = {}
        self._waiting: dict[Hashable, set[asyncio.Event]] = {}

    @contextmanager
    def offer(self, key: Hashable, main: T) -> Iterator[None]:
        """Makes a main stream known for the duration of the block.

        Raises:
            DilocoError: MALFORMED if the key is in use.
        """
        if key in self._open:
            raise malformed("two streams have the same transfer_id; choose a new one for each")
        self._open[key] = main
        for event in self._waiting.get(key, ()):
            event.set()
        try:
            yield
        finally:
            del self._open[key]

    async def find(self, key: Hashable, limit_s: float) -> T | None:
        """Returns a main stream, or None if it is not offered within ``limit_s`` seconds."""
        if key not in self._open:
            offered, waiting = asyncio.Event(), self._waiting.setdefault(key, set())
            waiting.add(offered)
            try:
                with suppress(TimeoutError):
                    async with asyncio.timeout(limit_s):
                        await offered.wait()
            finally:
                waiting.remove(offered)
                if not waiting:
                    del self._waiting[key]
        return self._open.get(key)


class MergedPush:
    """Iterates over the messages of a push's main stream and stripes, in the order of arrival.

    It ends with the main stream, or as soon as the payload is whole, which saves a round trip.

    Args:
        requests: the main stream, after its header.
        is_whole: returns whether the payload is complete.
    """

    def __init__(
        self, requests: AsyncIterator[pb.PushRequest], is_whole: Callable[[], bool]
    ) -> None:
        self._is_whole = is_whole
        self._messages: asyncio.Queue[pb.PushRequest | Exception | None] = asyncio.Queue(1)
        self._readers = {asyncio.create_task(self._read_main(requests))}

    def __aiter__(self) -> MergedPush:
        return self

    async def __anext__(self) -> pb.PushRequest:
        message = None if self._is_whole() else await self._messages.get()
        if message is None:
            raise StopAsyncIteration
        if isinstance(message, Exception):
            raise message
        return message

    async def add(self, requests: AsyncIterator[pb.PushRequest]) -> bool:
        """Reads a stripe. Returns False if the main stream ended while chunks were still needed."""
        reader = asyncio.create_task(self._read(requests))
        self._readers.add(reader)
        try:
            await asyncio.wait([reader])
        finally:
            reader.cancel()
            self._readers.remove(reader)
        if reader.cancelled():
            return self._is_whole()
        reader.result()
        return True

    def close(self) -> None:
        """Stops reading from all streams."""
        for reader in self._readers:
            reader.cancel()

    async def _read(self, requests: AsyncIterator[pb.PushRequest]) -> None:
        async for request in requests:
            await self._messages.put(request)

    async def _read_main(self, requests: AsyncIterator[pb.PushRequest]) -> None:
        try:
            await self._read(requests)
        except Exception as error:
            await self._messages.put(error)
        else:
            await self._messages.put(None)


class WatchStripes:
    """Deals the chunks of a watch's large updates to its main stream and its stripes in turn.

    The watcher reads them in the same turns, so flow control is the only buffer that either needs.

    Args:
        num_expected: stripes that the watcher is opening.
    """

    def __init__(self, num_expected: int) -> None:
        self._num_expected = min(num_expected, MAX_CONNECTIONS - 1)
        self._queues: dict[int, asyncio.Queue[pb.WatchResponse | None]] = {}
        self._complete = asyncio.Event()

    async def serve(self, number: int) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yields the chunks of one stripe until the main stream ends.

        Raises:
            DilocoError: MALFORMED if the number is in use.
        """
        if number in self._queues:
            raise malformed(f"stripe {number} of this watch is already open")
        queue = self._queues[number] = asyncio.Queue()
        if len(self._queues) >= self._num_expected:
            self._complete.set()
        try:
            while True:
                message = await queue.get()
                queue.task_done()
                if message is None:
                    return
                yield message
        finally:
            del self._queues[number]
            while not queue.empty():
                queue.get_nowait()
                queue.task_done()

    async def send(
        self, header: pb.UpdateHeader, payload: Payload, chunk_bytes: int
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yields the main stream's part of an update. ``chunk_bytes`` applies without stripes."""
        numbers = await self.choose(len(payload))
        header.stripes.extend(numbers)
        yield pb.WatchResponse(header=header)
        if numbers:
            reach(FaultPoint.MID_WATCH)
            async for message in self.deal(payload, numbers):
                yield message
            return
        middle = (math.ceil(len(payload) / chunk_bytes) - 1) // 2
        for index, message in enumerate(raw_messages(pb.WatchResponse, payload, chunk_bytes)):
            if index == middle:
                reach(FaultPoint.MID_WATCH)
            yield message

    async def choose(self, num_bytes: int) -> list[int]:
        """Returns the stripes that are to share a payload; none if it is small."""
        if num_bytes < MIN_STRIPED_BYTES:
            return []
        if self._num_expected:
            with suppress(TimeoutError):
                async with asyncio.timeout(_CONNECT_S):
                    await self._complete.wait()
            self._num_expected = 0
        # The newest, because an older one may be a broken stream that they replace.
        return list(self._queues)[1 - MAX_CONNECTIONS :]

    async def deal(
        self, payload: Payload, numbers: list[int]
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yields the main stream's share of a payload, and passes the rest to the given stripes.

        The share of a lost stripe is skipped. The watcher notices the loss and watches again.
        """
        view, turns = memoryview(payload), [None, *numbers]
        for index, offset in enumerate(range(0, len(view), STRIPE_CHUNK_BYTES)):
            data, number = view[offset : offset + STRIPE_CHUNK_BYTES], turns[index % len(turns)]
            if number is None:
                yield raw_message(pb.WatchResponse, offset, data)
            elif (queue := self._queues.get(number)) is not None:
                await queue.join()
                queue.put_nowait(raw_message(pb.WatchResponse, offset, data))

    def close(self) -> None:
        """Ends every stripe after the chunks that it was dealt."""
        for queue in self._queues.values():
            queue.put_nowait(None)


class StripedPushes(Rendezvous[MergedPush]):
    """The striped pushes that a leader or a shard is receiving."""

    @contextmanager
    def receiving(
        self,
        key: Hashable,
        header: pb.PushHeader,
        stager: Stager,
        requests: AsyncIterator[pb.PushRequest],
    ) -> Iterator[tuple[AsyncIterator[pb.PushRequest], bool]]:
        """Provides the messages of all streams of a push, and whether they come in any order."""
        # A single stream that resumes a striped push fills the gaps, and may then end early too.
        if not header.transfer_id and stager.num_received == stager.num_bytes:
            yield requests, False
            return
        with (
            closing(MergedPush(requests, lambda: stager.is_whole)) as merged,
            self.offer((key, header.transfer_id or merged), merged),
        ):
            yield merged, True

    async def add(
        self,
        key: Hashable,
        header: pb.PushHeader,
        requests: AsyncIterator[pb.PushRequest],
        limit_s: float,
    ) -> pb.PushResponse:
        """Passes a stripe's chunks to its push. They are not read before that has staging room."""
        merged = await self.find((key, header.transfer_id), limit_s)
        if merged is not None and await merged.add(requests):
            return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED)
        why = "the push of this stripe is not being received; send the chunks on its main stream"
        return pb.PushResponse(
            outcome=pb.PUSH_OUTCOME_DROPPED, reason=str(Reason.NOT_ASKED), message=why
        )


class StripedWatches(Rendezvous[WatchStripes]):
    """The watches of a leader, or the fetches of a shard, that stripes may join."""

    @contextmanager
    def sending(self, watcher: str | None, request: pb.WatchRequest) -> Iterator[WatchStripes]:
        """Provides the stripes of a main stream, and ends them with the block."""
        stripes = WatchStripes(request.num_stripes if request.transfer_id else 0)
        with closing(stripes), self.offer((watcher, request.transfer_id or stripes), stripes):
            yield stripes

    async def serve(
        self, watcher: str | None, request: pb.WatchRequest
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Yields the chunks of a stripe. Raises DilocoError NO_PROGRESS without a main stream."""
        stripes = await self.find((watcher, request.transfer_id), HELLO_S)
        if stripes is None:
            raise DilocoError(
                Reason.NO_PROGRESS,
                f"the watch of this stripe was not opened within {HELLO_S:g} s; open both at once",
            )
        async with aclosing(stripes.serve(request.stripe)) as messages:
            async for message in messages:
                yield message
