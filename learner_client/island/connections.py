"""One rank's own connections to the leader and the shards, which carry its parts."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import Callable, Coroutine, Sequence
from contextlib import aclosing
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.stripes import MAX_STRIPED_SIBLINGS
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.island.byte_streams import Windows
from learner_client.island.exchange import FragmentExchange
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Calls
from learner_client.island.shares import Encodings
from learner_client.options import LearnerOptions
from learner_client.sync.lane import Lane
from learner_client.sync.push_messages import RangePayload
from learner_client.sync.routes import CHUNK_PATIENCE_S, PATIENCE_S, Routes
from learner_client.sync.uplink import Upload
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.tasks import cancel

T = TypeVar("T")
M = TypeVar("M", bound=Message)

Search = Callable[[str], LeaderSearch]
"""Returns a search that knows only the given address, with this rank's credentials."""

_CHECK_AFTER_S: Final = 1.0


def search_of(options: LearnerOptions) -> Search | None:
    """Returns how a rank connects, or None if only rank 0 can."""
    if options.is_local or options.transport:
        return None
    return lambda address: LeaderSearch(
        address,
        name="",
        security=options.load_security(),
        connect=options.connect,
        connections=options.connections or 0,
    )


def to_text(message: Message) -> str:
    """Returns a protobuf message as a JSON value."""
    return base64.b64encode(message.SerializeToString()).decode()


def _parse(kind: type[M], text: str) -> M:
    return kind.FromString(base64.b64decode(text))


class Connections:
    """The transfers of one rank. Rank 0 uses the connections of its learner.

    A transfer waits for a shard that is down, as a learner does. It fails if this rank can no
    longer reach the leader, so that rank 0 can take over.

    Args:
        calls: the island's background channel.
        exchange: knows this rank's parts.
        search: see `Search`.

    Attributes:
        own_routes: on rank 0, the routes of its learner.
    """

    def __init__(self, calls: Calls, exchange: FragmentExchange, search: Search) -> None:
        self._calls, self._search, self._shares = calls, search, calls.held.shares
        self._exchange = exchange
        self.own_routes: Routes | None = None
        self._dialed: tuple[str, LeaderSearch, Routes] | None = None
        calls.transfers |= {
            "reach": self._reach,
            "upload": self._upload,
            "fetch": self._fetch,
            "count chunks": self._count_chunks,
            "send window": self._send_window,
            "receive window": self._receive_window,
        }
        calls.on_close = self._aclose

    async def _reach(self, leader: str, caller: str) -> None:
        if self.own_routes is None:
            await self._routes(leader, caller)
            await self._ping(caller, PATIENCE_S)

    async def _upload(  # noqa: PLR0917 - the arguments arrive by position
        self, leader: str, caller: str, header: str, shards: Sequence[str], chunk: int, number: int
    ) -> None:
        encoded: Encodings = self._shares[number]
        routes, push = await self._routes(leader, caller), _parse(pb.PushHeader, header)
        uploads = [routes.upload(push, part_payload(*x, shards), Upload(chunk)) for x in encoded]
        await self._while_reachable(caller, _all_of(uploads))

    async def _fetch(
        self, leader: str, caller: str, announced: str, request: str, number: int
    ) -> int | None:
        """Keeps the result of `Routes.fetch` as a value, and returns its bytes."""
        header, routes = _parse(pb.UpdateHeader, announced), await self._routes(leader, caller)
        own = self._exchange.own_parts(header.fragment, len(header.shard_addresses))
        fetch = routes.fetch(
            header,
            _parse(pb.WatchRequest, request),
            [x.span for x in own],
            may_stripe=all(x.siblings <= MAX_STRIPED_SIBLINGS for x in own),
        )
        if (ranges := await self._while_reachable(caller, fetch)) is None:
            return None
        self._shares[number] = ranges
        return sum(x.num_bytes for x in ranges)

    async def _count_chunks(self) -> int:
        """Returns the chunks that have arrived, except on rank 0, whose learner counts its own."""
        return 0 if self._dialed is None else self._dialed[2].num_chunks

    async def _send_window(
        self, leader: str, caller: str, described: str, windows: Windows, number: int
    ) -> None:
        if self._calls.rank < len(windows):
            lane = await self._lane(leader, caller, described, windows)
            await lane.send(self._shares[number])

    async def _receive_window(  # noqa: PLR0917 - the arguments arrive by position
        self, leader: str, caller: str, described: str, windows: Windows, digests: str, number: int
    ) -> None:
        rank, data = self._calls.rank, memoryview(bytearray())
        if rank < len(windows):
            _, start, stop = windows[rank]
            size = len(digests) // len(windows)
            digest = bytes.fromhex(digests[rank * size : (rank + 1) * size])
            lane = await self._lane(leader, caller, described, windows)
            data = await lane.receive(stop - start, digest)
        self._shares[number] = data

    async def _lane(self, leader: str, caller: str, described: str, windows: Windows) -> Lane:
        lanes, rank = _parse(pb.Lanes, described), self._calls.rank
        window = pb.Window(key=lanes.key, number=windows[rank][1] // lanes.window_bytes)
        shards, named = lanes.shard_addresses, _parse(pb.WatchRequest, caller)
        hello = pb.RecoverHello(
            learner_id=named.watcher_id, incarnation=named.incarnation, window=window
        )
        address = shards[rank % len(shards)] if shards else ""
        return Lane(await self._routes(leader, caller), address, hello)

    async def _routes(self, leader: str, caller: str) -> Routes:
        if self.own_routes is not None:
            return self.own_routes
        if self._dialed is None or self._dialed[0] != leader:
            search, name = self._search(leader), _parse(pb.WatchRequest, caller).watcher_id
            routes = Routes(f"{name}, rank {self._calls.rank}", search.transport, search.dial)
            await self._aclose((leader, search, routes))
            return routes
        return self._dialed[2]

    async def _aclose(self, following: tuple[str, LeaderSearch, Routes] | None = None) -> None:
        dialed, self._dialed = self._dialed, following
        if dialed is not None:
            await dialed[2].aclose()
            await dialed[1].transport.aclose()

    async def _while_reachable(self, caller: str, work: Coroutine[Any, Any, T]) -> T:
        if self.own_routes is not None:  # The learner notices the loss of its own connection.
            return await work
        task, wait_s = asyncio.create_task(work), _CHECK_AFTER_S
        check: asyncio.Task[None] | None = None
        try:
            while not (await asyncio.wait([task], timeout=wait_s))[0]:
                check = asyncio.create_task(self._ping(caller, CHUNK_PATIENCE_S))
                either: list[asyncio.Task[Any]] = [task, check]
                await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
                if not task.done():
                    check.result()
                wait_s = PATIENCE_S
            return task.result()
        finally:
            await cancel(task, *([check] if check else []))

    async def _ping(self, caller: str, limit_s: float) -> None:
        """Raises ``DilocoError`` unless the leader accepts this rank as a part of the learner."""
        assert self._dialed is not None, "the transfer has dialed"
        request = pb.WatchRequest(asks_for_stripes=True, fetch=types_pb2.UpdateName())
        request.MergeFrom(_parse(pb.WatchRequest, caller))
        try:
            stream = self._dialed[1].transport.watch(request)
            async with aclosing(stream) as responses, asyncio.timeout(limit_s):
                await anext(responses, None)
        except TimeoutError:
            why = f"no answer within {limit_s:g} s"
        except DilocoError as error:
            why = str(error)
        else:
            return
        raise DilocoError(Reason.UNAVAILABLE, f"rank {self._calls.rank}: {why}")


def part_payload(
    part: Part, encoding: types_pb2.Encoding, payload: bytes | memoryview, shards: Sequence[str]
) -> RangePayload:
    """Returns an encoded part as `Routes.upload` takes it."""
    address = shards[part.span.shard] if shards else ""
    may_stripe = part.siblings <= MAX_STRIPED_SIBLINGS
    return RangePayload(
        part.span.shard, address, encoding, payload, part.number, may_stripe, len(shards) or 1
    )


async def _all_of(uploads: Sequence[Coroutine[Any, Any, None]]) -> None:
    await asyncio.gather(*uploads)
