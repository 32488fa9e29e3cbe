"""One rank's own connections to the leader and the shards, which carry its parts.

The connections also carry optimizer state between two learners. Rank i moves the i-th window of a
call in its own lane.

Rank 0 starts each public method of `Connections` on all ranks at once, in their background event
loops. The bytes stay on their ranks, in ``calls.held``, and ``number`` is their key there.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple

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
from learner_client.sync.lane import DIGEST_BYTES, Lane
from learner_client.sync.push_messages import RangePayload
from learner_client.sync.routes import CHUNK_PATIENCE_S, PATIENCE_S, Routes
from learner_client.sync.uplink import Upload
from learner_client.transport.leaders import LeaderSearch
from learner_client.transport.tasks import guarded

Search = Callable[[str], LeaderSearch]
"""Returns a search that knows only the given address, with this rank's credentials."""

_CHECK_AFTER_S: Final = 1.0


def search_of(options: LearnerOptions) -> Search | None:
    """Returns how a rank connects, or None if only rank 0 can."""
    if options.is_local:
        return None
    return lambda address: LeaderSearch(
        address,
        name="",
        security=options.load_security(),
        connect=options._connect,
        connections=options.connections or 0,  # 0 chooses the number by the link.
    )


class Membership(NamedTuple):
    """The leader's address, and a request with the learner's id and incarnation for the ranks."""

    leader: str
    caller: pb.WatchRequest


class _LeaderConnection(NamedTuple):
    leader: str
    search: LeaderSearch
    routes: Routes


class Connections:
    """The transfers of one rank. Rank 0 uses the connections of its learner.

    A transfer waits for a shard that is down, as a learner does. It fails if this rank can no
    longer reach the leader, so that rank 0 can take over.

    Args:
        exchange: knows this rank's parts.

    Attributes:
        own_routes: on rank 0, the routes of its learner.
    """

    def __init__(self, calls: Calls, exchange: FragmentExchange, search: Search) -> None:
        self._calls = calls
        self._search = search
        self._shares = calls.held.shares
        self._exchange = exchange
        self.own_routes: Routes | None = None
        self._dialed: _LeaderConnection | None = None
        # Registers the methods that rank 0 may start on all ranks.
        calls.transfers.add(self.reach, self.upload, self.fetch, self.count_chunks)
        calls.transfers.add(self.send_window, self.receive_window)
        calls.on_close = self._aclose

    async def reach(self, member: Membership) -> None:
        """Raises ``DilocoError`` unless this rank reaches the leader."""
        if self.own_routes is None:  # Rank 0's learner is connected already.
            await self._routes_for(member)
            await self._ping(member.caller, PATIENCE_S)

    async def upload(
        self,
        member: Membership,
        push: pb.PushHeader,
        shards: Sequence[str],
        chunk_bytes: int,
        number: int,
    ) -> None:
        """Sends this rank's parts of a push, which are the value ``number``."""
        encoded: Encodings = self._shares[number]
        routes = await self._routes_for(member)
        uploads = [
            routes.upload(push, part_payload(*x, shards), Upload(chunk_bytes)) for x in encoded
        ]
        await self._while_reachable(member.caller, asyncio.gather(*uploads))

    async def fetch(
        self,
        member: Membership,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
        number: int,
    ) -> int | None:
        """Fetches this rank's parts of an update, and keeps them as the value ``number``.

        Returns their size in bytes, or None if the update is outdated.
        """
        routes = await self._routes_for(member)
        parts = self._exchange.own_parts(header.fragment, len(header.shard_addresses))
        fetch = routes.fetch(
            header,
            request,
            [x.elements for x in parts],
            # Extra connections help only while few ranks, the siblings, talk to one shard.
            may_stripe=all(x.siblings <= MAX_STRIPED_SIBLINGS for x in parts),
        )
        if (ranges := await self._while_reachable(member.caller, fetch)) is None:
            return None
        self._shares[number] = ranges
        return sum(x.num_bytes for x in ranges)

    async def count_chunks(self) -> int:
        """Returns the chunks that have arrived, except on rank 0, whose learner counts its own."""
        return 0 if self._dialed is None else self._dialed.routes.num_chunks

    async def send_window(
        self, member: Membership, lanes: pb.Lanes, windows: Windows, number: int
    ) -> None:
        """Sends the value ``number`` to a recovering peer, if this rank has a window."""
        if self._calls.rank < len(windows):
            lane = await self._make_lane(member, lanes, windows)
            await lane.send(self._shares[number])

    async def receive_window(
        self, member: Membership, lanes: pb.Lanes, windows: Windows, digests: bytes, number: int
    ) -> None:
        """Keeps this rank's window as the value ``number``. ``digests`` has one per window."""
        rank = self._calls.rank
        data = memoryview(bytearray())
        if rank < len(windows):
            digest = digests[rank * DIGEST_BYTES : (rank + 1) * DIGEST_BYTES]
            lane = await self._make_lane(member, lanes, windows)
            data = await lane.receive(windows[rank].stop - windows[rank].start, digest)
        self._shares[number] = data

    async def _make_lane(self, member: Membership, lanes: pb.Lanes, windows: Windows) -> Lane:
        routes = await self._routes_for(member)
        start = windows[self._calls.rank].start
        return Lane(routes, member.caller.watcher_id, member.caller.incarnation, lanes, start)

    async def _routes_for(self, member: Membership) -> Routes:
        """Returns this rank's connections, and replaces them if the leader has changed."""
        if self.own_routes is not None:
            return self.own_routes
        if self._dialed is None or self._dialed.leader != member.leader:
            search = self._search(member.leader)
            name = member.caller.watcher_id
            routes = Routes(f"{name}, rank {self._calls.rank}", search.transport, search.dial)
            await self._aclose(replacement=_LeaderConnection(member.leader, search, routes))
            return routes
        return self._dialed.routes

    async def _aclose(self, replacement: _LeaderConnection | None = None) -> None:
        dialed = self._dialed
        self._dialed = replacement
        if dialed is not None:
            await dialed.routes.aclose()
            await dialed.search.transport.aclose()

    async def _while_reachable[T](self, caller: pb.WatchRequest, work: Awaitable[T]) -> T:
        """Awaits ``work`` and pings the leader meanwhile. A failed ping cancels it and raises."""
        if self.own_routes is not None:  # The learner notices the loss of its own connection.
            return await work

        async def keep_pinging() -> None:
            await asyncio.sleep(_CHECK_AFTER_S)
            while True:
                await self._ping(caller, CHUNK_PATIENCE_S)
                await asyncio.sleep(PATIENCE_S)

        return await guarded(work, keep_pinging())

    async def _ping(self, caller: pb.WatchRequest, limit_s: float) -> None:
        """Raises ``DilocoError`` unless the leader accepts this rank as a part of the learner."""
        assert self._dialed is not None, "the transfer has dialed"
        # The question about extra connections serves as a ping. Its answer is ignored.
        request = pb.OfferStripesRequest(
            watcher_id=caller.watcher_id, incarnation=caller.incarnation
        )
        try:
            async with asyncio.timeout(limit_s):
                await self._dialed.search.transport.offer_stripes(request)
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
    """Returns an encoded part in the form that `Routes.upload` needs."""
    address = shards[part.elements.shard] if shards else ""
    may_stripe = part.siblings <= MAX_STRIPED_SIBLINGS
    return RangePayload(
        shard=part.elements.shard,
        address=address,
        encoding=encoding,
        payload=payload,
        part=part.number,
        may_stripe=may_stripe,
        num_shards=len(shards) or 1,
    )
