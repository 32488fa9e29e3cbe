"""Routes the ranges of pushes and updates to and from the shards. See docs/scale-out.md.

Headers, responses and their order always come from the leader. A range goes directly to its shard
only while that shard is known to answer. After a failure, a *probe* pings the shard in the
background, and meanwhile the range goes through the leader, which passes it on. A shard that only
this learner cannot reach therefore stops no round. One event loop makes all calls.

A site's relay acts like a shard. An empty address means that the leader has no shards, and holds
the one range itself.
"""

import asyncio
import copy
import logging
from collections.abc import AsyncGenerator, Callable, Hashable, Sequence
from contextlib import aclosing, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS, Range
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.rpc.stripes import MAX_CONNECTIONS, MAX_STRIPES, is_stripe_lost
from decoupled_diloco.tasks import cancel, while_reachable
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.core.progress import ProgressMeter
from learner_client.sync import striped_watch
from learner_client.sync.push_messages import Body, Parts, RangePayload, Ranges, send
from learner_client.sync.uplink import Upload
from learner_client.transport.grpc import Transport

_LOG = logging.getLogger("learner_client")

PATIENCE_S: Final = 5.0
"""Seconds to wait for a shard's first response."""
CHUNK_PATIENCE_S: Final = 30.0
"""Seconds to wait for each later chunk. gRPC answers pings even if a shard's event loop hangs."""
RETRY_S: Final = 0.5
"""Seconds between two attempts to reach a shard."""
_FIRST_CONTACT_S: Final = 0.5
"""Seconds that a range waits for the first connection to its shard."""

_TRANSIENT: Final = frozenset({Reason.UNAVAILABLE, Reason.TRUNCATED, Reason.TOO_MANY_STREAMS})
_STALLED: Final = (Reason.TOO_LATE, Reason.NO_PROGRESS)


def _limit_stripes(
    address: str, num_shards: int, *, may_stripe: bool, is_part: bool
) -> tuple[int, int]:
    """Returns the stripes that a range may have on its way to its shard, and to the leader."""
    if not may_stripe:
        return 0, 0
    if not address:  # The leader holds the range itself.
        return MAX_STRIPES, MAX_STRIPES
    # If all ranges fall back on the leader at once, they share its limit on stripes. An island's
    # part may get no stripe, because the ranks have many connections anyway.
    return MAX_STRIPES, max(MAX_CONNECTIONS // num_shards, 0 if is_part else 1)


@dataclass(slots=True)
class _Route:
    """The route to one shard. It is usable with a ``transport`` and no probe in flight."""

    transport: Transport | None = None
    probe: asyncio.Task[None] | None = None
    was_unreachable: bool = False


@dataclass(eq=False)
class Routes:
    """Routes one learner's pushes and watches.

    Attributes:
        _dial: opens a transport to an address from the leader, or raises if that is not allowed.
        _arrivals: advances when a download gets further into a fragment than any earlier one.
        num_chunks: chunks of updates received so far, from any source.
    """

    _name: str
    _leader: Transport
    _dial: Callable[[str], Transport]
    _arrivals: ProgressMeter = field(default_factory=ProgressMeter)

    def __post_init__(self) -> None:
        self.num_chunks = 0
        self._routes: dict[str, _Route] = {}
        self._pushing: dict[tuple[str, int], asyncio.Event] = {}
        self._undelivered: set[tuple[int, int]] = set()
        """The fragment and shard of each range that failed on both routes and has not arrived."""

    async def aclose(self) -> None:
        """Closes the connections to all shards."""
        while self._routes:
            await _close(self._routes.popitem()[1])

    # -- pushes -----------------------------------------------------------------------------------

    async def push(
        self,
        header: pb.PushHeader,
        payload: Body,
        offset: int,
        *,
        begins_small: bool = False,
        upload: Upload | None = None,
    ) -> pb.PushResponse:
        """Sends a push, and returns the leader's answer.

        A plain payload follows its header to the leader, from byte ``offset`` on. Ranges and parts
        travel on streams of their own, and resume by themselves.
        """
        if not isinstance(payload, Ranges | Parts):
            return await send(
                self._leader,
                header,
                payload,
                offset,
                begins_small=begins_small,
                max_stripes=MAX_STRIPES,
                upload=upload,
            )
        # A round that loses a shard pulls again. The earlier push may still be on its way to the
        # leader, which rejects both if two pushes of one round are open.
        key = header.learner_id, header.global_step
        while key in self._pushing:
            await self._pushing[key].wait()
        self._pushing[key] = asyncio.Event()
        try:
            return await self._push_beside(header, payload, upload or Upload())
        finally:
            self._pushing.pop(key).set()

    async def _push_beside(
        self, header: pb.PushHeader, body: Ranges | Parts, upload: Upload
    ) -> pb.PushResponse:
        """Sends each range to its shard, and the header to the leader, until the leader answers."""
        if isinstance(body, Parts):  # An island's ranks send them.
            leader_header = pb.PushHeader(ranges=body.ranges)
            tasks = {asyncio.create_task(body.upload(body.addresses, self, header, upload)): ""}
        else:
            leader_header = pb.PushHeader(ranges=[x.encoding for x in body.parts])
            tasks = {
                asyncio.create_task(self.upload(header, part, part_upload)): part.address
                for part, part_upload in zip(body.parts, upload.split(len(body.parts)), strict=True)
            }
        leader_header.MergeFrom(header)
        try:
            response = await send(self._leader, leader_header, payload=b"", offset=0)
            # A shard that has held up the push is bypassed until it answers a ping.
            for task, address in tasks.items():
                if response.reason in _STALLED and not task.done():
                    self._start_probe(address)
            return response
        finally:
            await cancel(*tasks)

    async def upload(self, push: pb.PushHeader, part: RangePayload, upload: Upload) -> None:
        """Sends a range or a part until it has arrived. Cancel it once the push is answered."""
        upload.record_progress()
        try:
            await self._upload_with_retries(push, part, upload)
        except asyncio.CancelledError:
            # An island's ranks do not see the leader's answer, so they detect a stall themselves.
            idle_s = asyncio.get_running_loop().time() - (upload.progressed_at or 0.0)
            is_from_island = part.part is not None
            if is_from_island and idle_s > PATIENCE_S:
                self._start_probe(part.address)
            raise

    async def _upload_with_retries(
        self, push: pb.PushHeader, part: RangePayload, upload: Upload
    ) -> None:
        """Tries the shard, then the leader, and after a pause both again, without a limit."""
        header = pb.PushHeader(
            kind=pb.PUSH_KIND_RANGE if part.part is None else pb.PUSH_KIND_PART,
            learner_id=push.learner_id,
            incarnation=push.incarnation,
            global_step=push.global_step,
            fragment=push.fragment,
            encoding=part.encoding,
            shard=part.shard,
            part=part.part or 0,
        )
        offset = 0
        num_leader_failures = 0
        to_shard, to_leader = _limit_stripes(
            part.address, part.num_shards, may_stripe=part.may_stripe, is_part=part.part is not None
        )
        check = partial(self._check_stalled_route, part.address, upload)
        direct = await self._reach(part.address)
        while True:
            try:
                calls = direct or self._leader
                max_stripes = to_shard if direct else to_leader
                async with while_reachable(check, PATIENCE_S) if direct else nullcontext():
                    response = await send(
                        calls, header, part.payload, offset, max_stripes=max_stripes, upload=upload
                    )
            except DilocoError as error:
                if direct is not None:
                    self._start_probe(part.address)
                    direct = None
                    continue
                num_leader_failures += 1
                # The first failure may be the loss of the leader, which ends the whole push.
                if num_leader_failures == 2 and part.address:
                    self._warn_undelivered(header, error)
            else:
                if response.outcome != pb.PUSH_OUTCOME_RESUME:
                    self._undelivered.discard((header.fragment, header.shard))
                    upload.record_sent()
                    return
                sent_before = offset
                offset = response.staged_bytes
                if offset > sent_before:  # Progress needs no pause.
                    continue
            await asyncio.sleep(RETRY_S)
            direct = await self._reach(part.address)

    async def _check_stalled_route(self, address: str, upload: Upload) -> None:
        """Raises DilocoError if an upload has stalled and its shard does not answer a ping."""
        if asyncio.get_running_loop().time() < (upload.progressed_at or 0.0) + PATIENCE_S / 2:
            return
        # On the upload's connection, the ping would wait behind the payload.
        transport = self._dial(address)
        try:
            await _ping(transport, self._name)
        finally:
            await transport.aclose()

    def _warn_undelivered(self, header: pb.PushHeader, error: DilocoError) -> None:
        """Logs why a range fails, once until every affected range gets through again."""
        if not self._undelivered:
            text = "%s: a push reaches shard %d neither directly nor through the leader: %s"
            _LOG.warning(text, self._name, header.shard, error)
        self._undelivered.add((header.fragment, header.shard))

    # -- updates ----------------------------------------------------------------------------------

    async def watch(
        self, request: pb.WatchRequest, largest_bytes: int = 0
    ) -> AsyncGenerator[pb.WatchResponse]:
        """Yields the leader's stream of updates, and counts its chunks as progress.

        A header that names shards has no chunks after it. The caller must `fetch` that update.
        """
        fragment = 0
        request.fetches_ranges = True
        async with aclosing(striped_watch.watch(self._leader, request, largest_bytes)) as responses:
            async for response in responses:
                if response.HasField("header"):
                    fragment = response.header.fragment
                elif response.HasField("chunk"):
                    self.record_chunk(fragment, response.chunk.offset_bytes)
                yield response

    def record_chunk(self, transfer: Hashable, num_bytes: int) -> None:
        """Records that a download, which ``transfer`` names, has reached byte ``num_bytes``."""
        self.num_chunks += 1
        self._arrivals.reach(transfer, num_bytes)

    async def fetch(
        self,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
        parts: Sequence[Range],
        *,
        may_stripe: bool = True,
    ) -> list[RangeUpdate] | None:
        """Fetches ranges or parts of an update in parallel, and waits for a shard that is down.

        Args:
            header: the update's announcement.
            request: a `range_request` for the update. Its shard and its elements are replaced.
            parts: the elements to fetch. They are whole ranges, unless the header allows parts.
            may_stripe: whether a part may cross a long link on several connections.

        Returns:
            The ranges, or None if a shard has a later version, which the leader will announce.

        Raises:
            DilocoError: an error that waiting does not cure.
        """
        tasks = [
            asyncio.create_task(self._fetch_with_retries(header, request, x, may_stripe=may_stripe))
            for x in parts
        ]
        try:
            return await asyncio.gather(*tasks)
        except DilocoError as error:
            if error.reason is not Reason.STALE_BASE:
                raise
            return None
        finally:
            await cancel(*tasks)

    async def _fetch_with_retries(
        self, header: pb.UpdateHeader, whole: pb.FetchRangeRequest, part: Range, *, may_stripe: bool
    ) -> RangeUpdate:
        """Tries the shard, then the leader, and after a pause both again, without a limit."""
        request = copy.deepcopy(whole)
        request.range.shard = part.shard
        if is_part := header.max_parts > 0:
            request.range.start = part.start
            request.range.stop = part.stop
        shards = header.shard_addresses
        address = shards[part.shard] if shards else ""
        to_shard, to_leader = _limit_stripes(
            address, len(shards), may_stripe=may_stripe, is_part=is_part
        )
        while True:
            if (direct := await self._reach(address)) is not None:
                try:
                    return await self._receive(direct, to_shard, part, request)
                except DilocoError as error:
                    if error.reason is Reason.STALE_BASE:  # The update is outdated.
                        raise
                    if is_stripe_lost(error):
                        continue  # The shard is fine, and the retry avoids the failed stripe.
                    self._start_probe(address)
            try:
                return await self._receive(self._leader, to_leader, part, request)
            except DilocoError as error:
                if error.reason not in _TRANSIENT:
                    raise
            await asyncio.sleep(RETRY_S)

    async def _receive(
        self, transport: Transport, max_stripes: int, part: Range, request: pb.FetchRangeRequest
    ) -> RangeUpdate:
        """Collects one range. Only a shard's own transport has a timeout."""
        patience_s = None if transport is self._leader else PATIENCE_S
        fp32_bytes = 4 * part.num_elements
        stream = striped_watch.watch(transport, request, fp32_bytes, max_stripes)
        update = RangeUpdate(part)
        loop = asyncio.get_running_loop()
        try:
            async with aclosing(stream) as responses, asyncio.timeout(patience_s) as limit:
                async for response in responses:
                    update.take(response)
                    self.record_chunk((request.range.fragment, part.shard), update.num_bytes)
                    if patience_s is not None:
                        limit.reschedule(loop.time() + CHUNK_PATIENCE_S)
        except TimeoutError:
            raise DilocoError(Reason.UNAVAILABLE, f"shard {part.shard} does not answer") from None
        update.check_complete()
        return update

    # -- reaching a shard -------------------------------------------------------------------------

    async def transport_to(self, address: str) -> Transport:
        """Returns a shard's own transport, or the leader's for an empty address.

        Raises:
            DilocoError: ``UNAVAILABLE`` if the shard does not respond.
        """
        if not address:
            return self._leader
        if (direct := await self._reach(address, PATIENCE_S)) is None:
            raise DilocoError(Reason.UNAVAILABLE, f"the shard at {address!r} is unreachable")
        return direct

    async def _reach(self, address: str, wait_s: float = _FIRST_CONTACT_S) -> Transport | None:
        """Returns a shard's transport if the shard is known to respond, and otherwise None.

        It waits up to ``wait_s`` for a probe, unless the last one has failed.
        """
        if not address:
            return None
        route = self._routes.pop(address, _Route())
        self._routes[address] = route  # The most recently used route comes last.
        if route.transport is None:
            self._start_probe(address)
        if route.probe is not None and not route.was_unreachable:
            await asyncio.wait([route.probe], timeout=wait_s)
        return route.transport if route.probe is None else None

    def _start_probe(self, address: str) -> None:
        route = self._routes.get(address)
        if route is not None and route.probe is None:
            route.probe = asyncio.create_task(self._probe(address, route))

    async def _probe(self, address: str, route: _Route) -> None:
        """Dials and pings a shard, and closes its transport if that fails."""
        # Shards may move to new addresses, so the least recently used routes are closed.
        if len(self._routes) > 2 * MAX_SHARDS and (oldest := next(iter(self._routes))) != address:
            await _close(self._routes.pop(oldest))
        try:
            route.transport = route.transport or self._dial(address)
            await _ping(route.transport, self._name)
        except DilocoError as error:
            if not route.was_unreachable:
                text = (
                    "%s: the shard or relay at %.300r is unreachable; trying through the leader: %s"
                )
                _LOG.warning(text, self._name, address, error)
            transport = route.transport
            route.transport = None
            route.was_unreachable = True
            if transport is not None:
                await transport.aclose()
        else:
            if route.was_unreachable:
                _LOG.info("%s: the shard or relay at %r is reachable again", self._name, address)
            route.was_unreachable = False
        route.probe = None


async def _ping(transport: Transport, name: str) -> None:
    """Raises DilocoError if the server refuses a call or takes too long to answer it."""
    try:
        async with asyncio.timeout(PATIENCE_S):
            await transport.offer_stripes(pb.OfferStripesRequest(watcher_id=name))
    except TimeoutError:
        raise DilocoError(Reason.UNAVAILABLE, f"no answer within {PATIENCE_S:g} s") from None


async def _close(route: _Route) -> None:
    if route.probe is not None:
        await cancel(route.probe)
    if route.transport is not None:
        await route.transport.aclose()
