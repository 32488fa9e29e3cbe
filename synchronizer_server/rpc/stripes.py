"""Joins the streams of one transfer: stripes with their main stream, and the ends of a lane.

A stripe only carries chunks. The main stream makes every decision, so admission, budgets, deadlines
and validation do not depend on the number of connections. Stripes end with their main stream.
"""

import asyncio
import itertools
import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Hashable, Iterator
from contextlib import aclosing, closing, contextmanager
from typing import Final

from decoupled_diloco.codecs import MAX_PARTS, Payload
from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.rpc.raw_chunks import BulkMessage, raw_message, raw_messages
from decoupled_diloco.rpc.stripes import (
    MAX_CONNECTIONS,
    MIN_STRIPED_BYTES,
    Collector,
    Dealer,
    pieces_of,
)
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.tasks import first_of, is_set_within
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.shard_pb2 import ReadRequest
from synchronizer_server.rpc.limits import HELLO_S, StreamLimits, time_limit

MainRequest = pb.WatchRequest | pb.FetchRangeRequest | pb.RecoverHello | ReadRequest

OFFER: Final = pb.OfferStripesResponse(
    stripe_offer=with_flags(pb.StripeOffer(max_connections=MAX_CONNECTIONS))
)


_Chunks = asyncio.Queue[pb.RecoverResponse | None]
_BUFFERED_CHUNKS: Final = 2


class Rendezvous[T]:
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
            offered = asyncio.Event()
            waiting = self._waiting.setdefault(key, set())
            waiting.add(offered)
            try:
                await is_set_within(offered, limit_s)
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
        self._is_closed = False
        self._messages: asyncio.Queue[pb.PushRequest | Exception | None] = asyncio.Queue(1)
        self._readers = {asyncio.create_task(self._read_main(requests))}

    def __aiter__(self) -> MergedPush:
        return self

    async def __anext__(self) -> pb.PushRequest:
        message = None if self._is_closed or self._is_whole() else await self._messages.get()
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
        """Stops reading from all streams, and ends the iteration."""
        for reader in self._readers:
            reader.cancel()
        if self._messages.empty():
            self._messages.put_nowait(None)
        self._is_closed = True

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


class WatchStripes(Dealer):
    """The stripes of a stream of responses.

    An update that is already in memory needs no reference per chunk: its header names the stripes,
    which take turns with the main stream.
    """

    async def send(
        self, header: pb.UpdateHeader, payload: Payload, chunk_bytes: int
    ) -> AsyncGenerator[pb.WatchResponse]:
        """Yields the main stream's part of an update. ``chunk_bytes`` applies without stripes."""
        numbers = await self.numbers() if len(payload) >= MIN_STRIPED_BYTES else []
        header.stripes.extend(numbers)
        yield pb.WatchResponse(header=header)
        if numbers:
            reach(FaultPoint.MID_WATCH)
            for piece, number in zip(pieces_of(payload), itertools.cycle([0, *numbers])):
                if number:
                    await self.give(number, piece)
                else:
                    yield raw_message(pb.WatchResponse, *piece)
            return
        middle = (math.ceil(len(payload) / chunk_bytes) - 1) // 2
        for index, message in enumerate(raw_messages(pb.WatchResponse, payload, chunk_bytes)):
            if index == middle:
                reach(FaultPoint.MID_WATCH)
            yield message


class StripedPushes(Rendezvous[MergedPush]):
    """The striped pushes that a leader or a shard is receiving."""

    @contextmanager
    def merging(
        self,
        key: Hashable,
        header: pb.PushHeader,
        requests: AsyncIterator[pb.PushRequest],
        is_whole: Callable[[], bool],
    ) -> Iterator[MergedPush]:
        """Provides a `MergedPush`, which stripes may join for the duration of the block."""
        with (
            closing(MergedPush(requests, is_whole)) as merged,
            self.offer((key, header.transfer_id or merged), merged),
        ):
            yield merged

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
    """The streams of responses of a leader, a shard or a relay that stripes may join."""

    @contextmanager
    def sending(self, watcher: str | None, request: MainRequest) -> Iterator[WatchStripes]:
        """Provides the stripes of a main stream, and ends them with the block."""
        stripes = WatchStripes(request.num_stripes if request.transfer_id else 0)
        with closing(stripes), self.offer((watcher, request.transfer_id or stripes), stripes):
            yield stripes

    async def spread[Bulk: BulkMessage](
        self,
        watcher: str | None,
        request: MainRequest,
        kind: type[Bulk],
        messages: AsyncGenerator[Bulk],
    ) -> AsyncGenerator[Bulk]:
        """Yields the main stream of any responses; see `Dealer.spread`."""
        with self.sending(watcher, request) as stripes:
            async with aclosing(stripes.spread(kind, messages)) as main:
                async for message in main:
                    yield message

    async def serve(
        self, watcher: str | None, stripe: pb.OpenStripeRequest
    ) -> AsyncGenerator[pb.WatchResponse]:
        """Yields the chunks of a stripe.

        Raises:
            DilocoError: NO_PROGRESS without a main stream; MALFORMED for the number 0.
        """
        if not stripe.stripe:
            raise malformed("stripes are numbered from 1")
        stripes = await self.find((watcher, stripe.transfer_id), HELLO_S)
        if stripes is None:
            raise DilocoError(
                Reason.NO_PROGRESS,
                f"the watch of this stripe was not opened within {HELLO_S:g} s; open both at once",
            )
        async with aclosing(stripes.serve(stripe.stripe, pb.WatchResponse)) as messages:
            async for message in messages:
                yield message


class StripedDonations(Rendezvous[tuple[Collector, asyncio.Event]]):
    """The striped donations of inner state that a leader is receiving, each with its end."""

    @contextmanager
    def receiving(
        self, hello: pb.RecoverHello, requests: AsyncIterator[pb.RecoverRequest]
    ) -> Iterator[AsyncIterator[pb.RecoverRequest]]:
        """Provides the messages of all streams of a donation, in order."""
        if not hello.transfer_id:
            yield requests
            return
        collector = Collector()
        ended = asyncio.Event()
        try:
            with self.offer((hello.learner_id, hello.transfer_id), (collector, ended)):
                yield collector.gather(requests)
        finally:
            ended.set()

    async def add(
        self, hello: pb.RecoverHello, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """Admits and reads a stripe. Raises DilocoError MALFORMED or RECOVERY_VOID."""
        if hello.stripe >= MAX_CONNECTIONS:
            raise malformed(f"a donation has at most {MAX_CONNECTIONS - 1} stripes")
        if (found := await self.find((hello.learner_id, hello.transfer_id), HELLO_S)) is None:
            raise DilocoError(Reason.RECOVERY_VOID, "the donation of this stripe is not open")
        collector, ended = found
        collector.add(hello.stripe)
        yield pb.RecoverResponse(waiting=pb.Waiting())
        await first_of(collector.read(hello.stripe, requests), ended.wait())


class Lanes:
    """Passes the windows of a recovery from a rank of the donor to a rank of the recipient.

    Between two islands, the inner state travels in lanes, one per pair of ranks, through the shards
    or through a leader without shards. Inside a site, any two learners use lanes through its
    relays. Only those two learners know the recovery's random key. Nothing is stored, and a slow
    recipient slows only its own lane.
    """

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
