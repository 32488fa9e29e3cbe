"""One rank's own connections to the leader and the shards, which carry its parts.

The connections also carry optimizer state between two learners. Rank i moves the i-th window of a
call in its own lane.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Concatenate, Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.rpc.stripes import MAX_STRIPED_SIBLINGS
from decoupled_diloco.tasks import cancel, guarded
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.core.retry import Backoff
from learner_client.island.byte_streams import Windows
from learner_client.island.exchange import FragmentExchange
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Calls, Transfer
from learner_client.island.shares import Encodings
from learner_client.model.handles import Handle
from learner_client.options import LearnerOptions
from learner_client.sync.lane import DIGEST_BYTES, Lane
from learner_client.sync.push_messages import RangePayload
from learner_client.sync.routes import CHUNK_PATIENCE_S, PATIENCE_S, Routes
from learner_client.sync.uplink import Upload
from learner_client.transport.leaders import LeaderSearch

Search = Callable[[str], LeaderSearch]
"""Returns a search that knows only the given address, with this rank's credentials."""

_LOG = logging.getLogger(__name__)

_CHECK_AFTER_S: Final = 1.0
_COUNT_INTERVAL_S: Final = 3.0
_MOST_RETRY_S: Final = 60.0
"""Seconds between the attempts of ranks that cannot reach the leader."""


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
        search: connects this rank; None if only rank 0 is to connect.

    Attributes:
        is_enabled: whether the ranks try to connect.
        are_connected: whether all ranks reach the leader.
    """

    _member: Membership

    def __init__(self, calls: Calls, exchange: FragmentExchange, search: Search | None) -> None:
        self._calls = calls
        self._search = search
        self._exchange = exchange
        self.is_enabled = search is not None and calls.world_size > 1
        self.are_connected = False
        self._own_routes: Routes | None = None
        self._dialed: _LeaderConnection | None = None
        self._probing: asyncio.Task[None] | None = None
        self._has_warned_of_relaying = False
        calls.transfers.add(self.reach, self.upload, self.fetch, self.count_chunks)
        calls.transfers.add(self.send_window, self.receive_window)
        calls.on_close = self._aclose

    # -- on rank 0 -------------------------------------------------------------------------

    async def connect(self, routes: Routes, member: Membership) -> None:
        """Records the leader's address, and finds out whether all ranks reach it.

        Only the first call waits for that answer. While a rank fails, a task keeps trying.
        """
        if not self.is_enabled:
            return
        is_first = self._own_routes is None
        self._own_routes = routes
        await self.stop_probing()
        self._member = member
        if is_first:
            await self._probe()
        if not self.are_connected:
            self._probing = asyncio.create_task(self._keep_probing(begins_at_once=not is_first))

    async def stop_probing(self) -> None:
        """Stops the attempts to connect the other ranks."""
        probing = self._probing
        self._probing = None
        if probing is not None:
            await cancel(probing)

    def can_transfer(self, parts: Sequence[Part], max_parts: int) -> bool:
        """Whether each rank may transfer its own parts. A shard accepts at most ``max_parts``."""
        most = max(x.siblings for x in parts)
        if self.are_connected and most > max_parts:
            self._warn_of_relaying(
                f"{most} ranks would connect to a process that takes {max_parts}; raise the "
                "synchronizer's max_peer_streams, or add shards"
            )
        return self.are_connected and most <= max_parts

    def fall_back_to_relaying(self, error: DilocoError) -> None:
        """Leaves all transfers to rank 0 after an error, until the ranks reach the leader again."""
        _LOG.info("%s: rank 0 takes over a transfer: %s", self._member.caller.watcher_id, error)
        self.are_connected = False
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._keep_probing())

    async def on_all[**P, R](
        self, transfer: Transfer[Concatenate[Membership, P], R], *args: P.args, **kwargs: P.kwargs
    ) -> list[R]:
        """Runs one of the transfers below on all ranks, with the leader of the last `connect`."""
        return await self._calls.transfer(transfer, self._member, *args, **kwargs)

    async def fetch_on_all(
        self,
        routes: Routes,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
        fetched: Handle[Sequence[RangeUpdate]],
    ) -> int | None:
        """Has each rank `fetch`, and returns their bytes; None if any finds the update outdated."""
        counting = asyncio.create_task(self._keep_counting(routes))
        try:
            sizes = await self.on_all(self.fetch, header, request, fetched)
        finally:
            await cancel(counting)
        if None in sizes:
            return None
        num_bytes = sum(filter(None, sizes))
        routes.record_chunk((header.fragment, "parts"), num_bytes)
        return num_bytes

    async def _keep_counting(self, routes: Routes) -> None:
        """Counts the other ranks' progress in a long fetch as the learner's, until cancelled."""
        with contextlib.suppress(DilocoError):  # The fetch fails too.
            before = 0
            while True:
                await asyncio.sleep(_COUNT_INTERVAL_S)
                total = sum(await self._calls.transfer(self.count_chunks))
                if total != before:
                    routes.record_chunk("other ranks", total)
                before = total

    async def _probe(self) -> None:
        """Has every rank ping the leader, and sets `are_connected` if all succeed."""
        try:
            await self.on_all(self.reach)
        except DilocoError as error:
            self._warn_of_relaying(f"another rank cannot reach the leader: {error.message}")
        else:
            self.are_connected = True

    async def _keep_probing(self, *, begins_at_once: bool = False) -> None:
        backoff = Backoff(first_s=1.0, most_s=_MOST_RETRY_S)
        if begins_at_once:
            await self._probe()
        while not self.are_connected:
            await asyncio.sleep(backoff.failed(random=1.0))  # Without jitter.
            await self._probe()

    def _warn_of_relaying(self, why: str) -> None:
        if not self._has_warned_of_relaying:
            name = self._member.caller.watcher_id
            _LOG.warning("%s: rank 0 carries the bytes of all ranks, because %s", name, why)
        self._has_warned_of_relaying = True

    # -- transfers, in the background event loop of every rank -----------------------------

    async def reach(self, member: Membership) -> None:
        """Raises ``DilocoError`` unless this rank reaches the leader."""
        if self._own_routes is None:  # Rank 0's learner is connected already.
            await self._routes_for(member)
            await self._ping(member.caller, PATIENCE_S)

    async def upload(
        self,
        member: Membership,
        push: pb.PushHeader,
        shards: Sequence[str],
        chunk_bytes: int,
        payloads: Handle[Encodings],
    ) -> None:
        """Sends this rank's parts of a push."""
        routes = await self._routes_for(member)
        parts = (part_payload(*encoded, shards) for encoded in payloads.share)
        uploads = [routes.upload(push, part, Upload(chunk_bytes)) for part in parts]
        await self._while_reachable(member.caller, asyncio.gather(*uploads))

    async def fetch(
        self,
        member: Membership,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
        fetched: Handle[Sequence[RangeUpdate]],
    ) -> int | None:
        """Fetches this rank's parts of an update. Returns their bytes; None if it is outdated."""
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
        fetched.share = ranges
        return sum(x.num_bytes for x in ranges)

    async def count_chunks(self) -> int:
        """Returns the chunks that have arrived, except on rank 0, whose learner counts its own."""
        return 0 if self._dialed is None else self._dialed.routes.num_chunks

    async def send_window(
        self, member: Membership, lanes: pb.Lanes, windows: Windows, data: Handle[memoryview]
    ) -> None:
        """Sends this rank's window to a recovering peer, if it has one."""
        if self._calls.rank < len(windows):
            lane = await self._make_lane(member, lanes, windows)
            await lane.send(data.share)

    async def receive_window(
        self,
        member: Membership,
        lanes: pb.Lanes,
        windows: Windows,
        digests: bytes,
        data: Handle[memoryview],
    ) -> None:
        """Receives this rank's window, which may be empty. ``digests`` has one per window."""
        rank = self._calls.rank
        data.share = memoryview(bytearray())
        if rank < len(windows):
            digest = digests[rank * DIGEST_BYTES : (rank + 1) * DIGEST_BYTES]
            lane = await self._make_lane(member, lanes, windows)
            start, stop = windows[rank]
            data.share = await lane.receive(stop - start, digest)

    async def _make_lane(self, member: Membership, lanes: pb.Lanes, windows: Windows) -> Lane:
        routes = await self._routes_for(member)
        start, _ = windows[self._calls.rank]
        return Lane(routes, member.caller.watcher_id, member.caller.incarnation, lanes, start)

    async def _routes_for(self, member: Membership) -> Routes:
        """Returns this rank's connections, and replaces them if the leader has changed."""
        if self._own_routes is not None:
            return self._own_routes
        if self._dialed is None or self._dialed.leader != member.leader:
            assert self._search is not None, "rank 0 has found the connections enabled"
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
        if self._own_routes is not None:  # The learner notices the loss of its own connection.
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
    return RangePayload(
        shard=part.elements.shard,
        address=shards[part.elements.shard] if shards else "",
        encoding=encoding,
        payload=payload,
        part=part.number,
        may_stripe=part.siblings <= MAX_STRIPED_SIBLINGS,
        num_shards=len(shards) or 1,
    )
