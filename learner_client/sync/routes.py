"""Routes payloads to and from fragment owners. See docs/scale-out.md.

Headers, responses and their order always come from the leader. An owner is only a shortcut for the
payload. If it fails or has not responded yet, the payload goes through the leader.
"""

from __future__ import annotations

import asyncio
import copy
import logging
from collections import deque
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES, Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.core.progress import ProgressMeter
from learner_client.sync import striped_watch
from learner_client.sync.push_messages import send
from learner_client.sync.uplink import Upload
from learner_client.transport.base import Transport
from learner_client.transport.tasks import cancel

_LOG = logging.getLogger("learner_client")

PATIENCE_S: Final = 5.0
"""Seconds to wait for an owner's first response, and between attempts to reach it."""
CHUNK_PATIENCE_S: Final = 30.0
"""Seconds to wait for each later chunk. gRPC answers pings even if the owner's event loop hangs."""
_MAX_OWNERS: Final = 64
_READ_AHEAD: Final = 8
"""Watch messages to read ahead, so that updates from different owners download in parallel."""

_Chunks = deque[pb.WatchResponse]
_Ahead = asyncio.Queue[tuple[pb.WatchResponse, asyncio.Task[_Chunks] | None] | Exception | None]


@dataclass(slots=True)
class _Route:
    """The route to one owner. It is usable when ``calls`` is set and no probe is in flight."""

    calls: Transport | None = None
    probe: asyncio.Task[None] | None = None
    was_missed: bool = False


class Routes:
    """Routes one learner's pushes and watches.

    Args:
        name: the learner, for log lines.
        leader: the transport to the leader.
        dial: opens a transport to an address from the leader, or raises if that is not allowed.
        arrivals: advances when a watch gets further into a fragment than any before it.

    Attributes:
        num_chunks: chunks of updates received so far, from any source.
    """

    def __init__(
        self,
        name: str,
        leader: Transport,
        dial: Callable[[str], Transport],
        arrivals: ProgressMeter | None = None,
    ) -> None:
        self._arrivals = arrivals or ProgressMeter()
        self._name, self._leader, self._dial = name, leader, dial
        self.num_chunks = 0
        self._routes: dict[str, _Route] = {}
        self._pushing: dict[tuple[str, int], asyncio.Event] = {}

    async def push(
        self,
        owner: str,
        header: pb.PushHeader,
        payload: Payload,
        offset: int,
        *,
        begins_small: bool = False,
        upload: Upload | None = None,
    ) -> pb.PushResponse:
        """Like `send`, but sends the payload to ``owner`` if that address is reachable."""
        # A round that loses its owner pulls again at once. The earlier push may still be on its way
        # to the leader, which rejects both if two pushes of one round are open.
        key = header.learner_id, header.global_step
        while key in self._pushing:
            await self._pushing[key].wait()
        if not owner:
            return await send(
                self._leader,
                header,
                payload,
                offset,
                begins_small=begins_small,
                may_stripe=True,
                upload=upload,
            )
        self._pushing[key] = asyncio.Event()
        try:
            return await self._push(owner, header, payload, offset, begins_small=begins_small)
        finally:
            self._pushing.pop(key).set()

    async def _push(
        self,
        owner: str,
        header: pb.PushHeader,
        payload: Payload,
        offset: int,
        *,
        begins_small: bool,
    ) -> pb.PushResponse:
        send_to = partial(send, header=header, payload=payload, begins_small=begins_small)
        calls = self._reach(owner)
        if calls is None:
            return await send_to(self._leader, offset=offset)
        alone = copy.deepcopy(header)
        alone.payload_at_owner = True
        asking = asyncio.create_task(send(self._leader, alone, payload, len(payload)))
        upload = asyncio.create_task(send_to(calls, offset=offset))
        try:
            await asyncio.wait((asking, upload), return_when=asyncio.FIRST_COMPLETED)
            error = None if asking.done() else upload.exception()
            if isinstance(error, DilocoError) and error.reason is not Reason.OUT_OF_MEMORY_BUDGET:
                self._doubt(owner)
                return await send_to(self._leader, offset=0)
            if not asking.done() and upload.result().outcome == pb.PUSH_OUTCOME_RESUME:
                return upload.result()
            answer = await asking
        finally:
            await cancel(asking, upload)
        if answer.outcome == pb.PUSH_OUTCOME_RESUME:  # The leader has taken over the round.
            return await send_to(self._leader, offset=answer.staged_bytes)
        if answer.reason in (Reason.TOO_LATE, Reason.UNAVAILABLE):
            self._doubt(owner)
        return answer

    async def watch(
        self, request: pb.WatchRequest, largest_bytes: int = 0
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        """Like `striped_watch.watch`. Each header is followed by its chunks, whatever their source.

        Raises:
            DilocoError: also TRUNCATED if an update is no longer stored. The caller should watch
                again.
        """
        fragment = 0
        async with aclosing(self._watch(request, largest_bytes)) as responses:
            async for response in responses:
                if response.HasField("header"):
                    fragment = response.header.fragment
                elif response.HasField("chunk"):
                    self._arrivals.reach(fragment, response.chunk.offset_bytes)
                yield response

    async def _watch(
        self, request: pb.WatchRequest, largest_bytes: int
    ) -> AsyncGenerator[pb.WatchResponse, None]:
        request.fetches = True
        async with aclosing(striped_watch.watch(self._leader, request, largest_bytes)) as responses:
            async for response in responses:
                if response.header.owner:
                    break
                self._count(response)
                yield response
            else:
                return
            ahead: _Ahead = asyncio.Queue(_READ_AHEAD)
            fetches: set[asyncio.Task[_Chunks]] = set()
            reading = asyncio.create_task(self._read(request, response, responses, ahead, fetches))
            try:
                while (item := await ahead.get()) is not None:
                    if isinstance(item, Exception):
                        raise item
                    response, fetch = item
                    yield response
                    if fetch is not None:
                        chunks = await fetch
                        fetches.remove(fetch)
                        while chunks:
                            yield chunks.popleft()
            finally:
                await cancel(reading, *fetches)

    async def aclose(self) -> None:
        """Closes the connections to all owners."""
        while self._routes:
            await _close(self._routes.popitem()[1])

    async def _read(
        self,
        request: pb.WatchRequest,
        response: pb.WatchResponse,
        responses: AsyncGenerator[pb.WatchResponse, None],
        ahead: _Ahead,
        fetches: set[asyncio.Task[_Chunks]],
    ) -> None:
        """Reads ahead from ``response`` and starts each fetch as soon as its header arrives."""
        try:
            while True:
                fetch = None
                if response.header.owner:
                    fetch = asyncio.create_task(self._fetch(request, response.header))
                    fetches.add(fetch)
                self._count(response)
                await ahead.put((response, fetch))
                response = await anext(responses)
        except StopAsyncIteration:
            await ahead.put(None)
        except Exception as error:
            await ahead.put(error)

    async def _fetch(self, watch: pb.WatchRequest, header: pb.UpdateHeader) -> _Chunks:
        name = types_pb2.UpdateName(fragment=header.fragment, digest=header.encoding.digest)
        incarnation = watch.incarnation if watch.HasField("incarnation") else None
        request = pb.WatchRequest(watcher_id=watch.watcher_id, incarnation=incarnation, fetch=name)
        number = -(-header.encoding.payload_bytes // CHUNK_BYTES)
        if (calls := self._reach(header.owner)) is not None:
            try:
                return await _chunks(calls, request, number, PATIENCE_S, self._count)
            except DilocoError:
                self._doubt(header.owner)
        return await _chunks(self._leader, request, number, None, self._count)

    def _count(self, response: pb.WatchResponse) -> None:
        self.num_chunks += response.HasField("chunk")

    def _reach(self, owner: str) -> Transport | None:
        """Returns an owner's transport only if it is known to respond, so no round is delayed."""
        route = self._routes[owner] = self._routes.pop(owner, _Route())  # newest last
        if route.calls is None:
            self._doubt(owner)
        return route.calls if route.probe is None else None

    def _doubt(self, owner: str) -> None:
        route = self._routes.get(owner)
        if route is not None and route.probe is None:
            route.probe = asyncio.create_task(self._probe(owner, route))

    async def _probe(self, owner: str, route: _Route) -> None:
        if len(self._routes) > _MAX_OWNERS and (oldest := next(iter(self._routes))) != owner:
            await _close(self._routes.pop(oldest))
        try:
            route.calls = route.calls or self._dial(owner)
            nothing = pb.WatchRequest(watcher_id=self._name, fetch=types_pb2.UpdateName())
            await _chunks(route.calls, nothing, 0, PATIENCE_S, self._count)
        except DilocoError as error:
            if not route.was_missed:
                text = "%s: owner %.300r is unreachable; sending through the leader instead: %s"
                _LOG.warning(text, self._name, owner, error)
            calls, route.calls, route.was_missed = route.calls, None, True
            if calls is not None:
                await calls.aclose()
            await asyncio.sleep(PATIENCE_S)
        else:
            if route.was_missed:
                _LOG.info("%s: owner %r is reachable again", self._name, owner)
            route.was_missed = False
        route.probe = None


async def _chunks(
    calls: Transport,
    request: pb.WatchRequest,
    number: int,
    patience_s: float | None,
    on_response: Callable[[pb.WatchResponse], None],
) -> _Chunks:
    """Fetches a payload of ``number`` chunks. The caller validates them.

    Raises:
        DilocoError: the call's error, UNAVAILABLE on a timeout, or TRUNCATED.
    """
    chunks: _Chunks = deque()
    try:
        async with (
            aclosing(calls.watch(request)) as responses,
            asyncio.timeout(patience_s) as limit,
        ):
            async for response in responses:
                on_response(response)
                if patience_s is not None:
                    patience_s = CHUNK_PATIENCE_S
                    limit.reschedule(asyncio.get_running_loop().time() + patience_s)
                if response.HasField("chunk"):
                    chunks.append(response)
                if len(chunks) > number:
                    break
    except TimeoutError:
        raise DilocoError(Reason.UNAVAILABLE, f"no answer within {patience_s:g} s") from None
    if len(chunks) != number:
        fragment = request.fetch.fragment
        raise DilocoError(Reason.TRUNCATED, f"an update of fragment {fragment} is no longer kept")
    return chunks


async def _close(route: _Route) -> None:
    if route.probe is not None:
        await cancel(route.probe)
    if route.calls is not None:
        await route.calls.aclose()
