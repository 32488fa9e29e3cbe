"""Payloads to and from the owners of fragments (docs/scale-out.md).

Headers, answers and their order are always the leader's. An owner is a short cut for the bytes:
where it fails, or has not answered yet, they go through the leader.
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
from learner_client.sync.push_messages import send
from learner_client.transport.base import Transport
from learner_client.transport.tasks import cancel

_LOG = logging.getLogger("learner_client")

PATIENCE_S: Final = 5.0
"""For an owner's first sign of life; and between two attempts to reach one."""
CHUNK_PATIENCE_S: Final = 30.0
"""For each chunk after that: gRPC answers pings also for a process whose event loop hangs."""
_MAX_OWNERS: Final = 64
_READ_AHEAD: Final = 8
"""Messages of a watch, so that updates of different owners come side by side."""

_Chunks = deque[pb.WatchResponse]
_Ahead = asyncio.Queue[tuple[pb.WatchResponse, asyncio.Task[_Chunks] | None] | Exception | None]


@dataclass(slots=True)
class _Route:
    """The way to one owner; it is taken while no probe is under way and ``calls`` is there."""

    calls: Transport | None = None
    probe: asyncio.Task[None] | None = None
    was_missed: bool = False


class Routes:
    """Pushes and watches of one learner.

    Args:
        name: the learner, for log lines.
        leader: the way to the leader.
        dial: opens the way to an address that the leader names; raises where none may be opened.
    """

    def __init__(self, name: str, leader: Transport, dial: Callable[[str], Transport]) -> None:
        self._name, self._leader, self._dial = name, leader, dial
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
    ) -> pb.PushResponse:
        """As `send`, with the payload going to ``owner`` where that is an address within reach."""
        # A round that lost its owner asks again at once. The push for the owner may reach the
        # leader only after that, which refuses both where two of one round are open.
        key = header.learner_id, header.global_step
        while key in self._pushing:
            await self._pushing[key].wait()
        if not owner:
            return await send(self._leader, header, payload, offset, begins_small=begins_small)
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
        if answer.outcome == pb.PUSH_OUTCOME_RESUME:  # the round is the leader's own by now
            return await send_to(self._leader, offset=answer.staged_bytes)
        if answer.reason in (Reason.TOO_LATE, Reason.UNAVAILABLE):
            self._doubt(owner)
        return answer

    async def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse, None]:
        """As `Transport.watch`: every header is followed by its chunks, wherever they came from.

        Raises:
            DilocoError: also TRUNCATED, where nobody has an update any more: watch again.
        """
        request.fetches = True
        async with aclosing(self._leader.watch(request)) as responses:
            async for response in responses:
                if response.header.owner:
                    break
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
        """Closes the ways to all owners."""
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
        """Reads on from ``response``, and begins each fetch as soon as its header is there."""
        try:
            while True:
                fetch = None
                if response.header.owner:
                    fetch = asyncio.create_task(self._fetch(request, response.header))
                    fetches.add(fetch)
                await ahead.put((response, fetch))
                response = await anext(responses)
        except StopAsyncIteration:
            await ahead.put(None)
        except Exception as error:
            await ahead.put(error)

    async def _fetch(self, watch: pb.WatchRequest, header: pb.UpdateHeader) -> _Chunks:
        name = types_pb2.UpdateName(fragment=header.fragment, digest=header.encoding.digest)
        life = watch.incarnation if watch.HasField("incarnation") else None
        request = pb.WatchRequest(watcher_id=watch.watcher_id, incarnation=life, fetch=name)
        number = -(-header.encoding.payload_bytes // CHUNK_BYTES)
        if (calls := self._reach(header.owner)) is not None:
            try:
                return await _chunks(calls, request, number, PATIENCE_S)
            except DilocoError:
                self._doubt(header.owner)
        return await _chunks(self._leader, request, number, None)

    def _reach(self, owner: str) -> Transport | None:
        """The way to an owner that is known to answer. One that may not must cost no round."""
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
            await _chunks(route.calls, nothing, 0, PATIENCE_S)
        except DilocoError as error:
            if not route.was_missed:
                text = "%s: owner %.300r is out of reach, its bytes go through the leader: %s"
                _LOG.warning(text, self._name, owner, error)
            calls, route.calls, route.was_missed = route.calls, None, True
            if calls is not None:
                await calls.aclose()
            await asyncio.sleep(PATIENCE_S)
        else:
            if route.was_missed:
                _LOG.info("%s: owner %r is within reach", self._name, owner)
            route.was_missed = False
        route.probe = None


async def _chunks(
    calls: Transport, request: pb.WatchRequest, number: int, patience_s: float | None
) -> _Chunks:
    """Fetches a payload of so many chunks; whoever stages them checks them.

    Raises:
        DilocoError: what ended the call; UNAVAILABLE without a sign of life; TRUNCATED.
    """
    chunks: _Chunks = deque()
    try:
        async with (
            aclosing(calls.watch(request)) as responses,
            asyncio.timeout(patience_s) as limit,
        ):
            async for response in responses:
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
