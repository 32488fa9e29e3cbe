"""Fetches the next update from the shards while the current one arrives and is applied.

The leader's watch stream only announces an update, and the synchronizer's shards have its bytes.
Without a fetch in flight, the shards' links would idle for a round trip and for the arithmetic of
every update.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import aclosing
from typing import Any, Final, Generic, TypeVar

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.transport.tasks import cancel

T = TypeVar("T")
Responses = AsyncGenerator[pb.WatchResponse, None]

_END: Final = object()


def is_announcement(header: pb.UpdateHeader) -> bool:
    """Whether no chunks follow a header, because the watcher fetches the update."""
    # ``max_parts`` invites the ranks of an island to fetch, even from a leader without shards.
    return bool(header.shard_addresses or header.max_parts)


async def skip_outdated(responses: Responses) -> Responses:
    """Yields a stream's messages, and skips an announcement if a newer one of its fragment waits.

    Announcements are so small that flow control never holds them back. A learner that is slower
    than the rounds would otherwise fall ever further behind, and ask for versions that are gone.
    The stream's error is raised after the last message.
    """
    # Announcements are keyed by fragment, so a newer one replaces an older one in the queue. Any
    # other message has the key None and waits for an empty queue, which keeps flow control working.
    waiting: dict[object, pb.WatchResponse] = {}
    changed = asyncio.Condition()

    async def read() -> None:
        async with aclosing(responses):
            async for response in responses:
                async with changed:
                    key: object = response.header.fragment
                    if not is_announcement(response.header):
                        key = None
                        await changed.wait_for(lambda: not waiting)
                    waiting[key] = response
                    changed.notify_all()

    async def read_to_end() -> None:
        try:
            await read()
        finally:
            async with changed:
                waiting[_END] = pb.WatchResponse()
                changed.notify_all()

    reading = asyncio.create_task(read_to_end())
    try:
        while True:
            async with changed:
                await changed.wait_for(lambda: waiting)
                key = next(iter(waiting))
                response = waiting.pop(key)
                changed.notify_all()
            if key is _END:
                break
            yield response
        await reading
    finally:
        await cancel(reading)


class Prefetcher(Generic[T]):
    """Reads one watch stream a message ahead of its consumer.

    Args:
        fetch: fetches the ranges of the update that a header announces.
    """

    def __init__(self, fetch: Callable[[pb.UpdateHeader], Coroutine[Any, Any, T]]) -> None:
        self._fetch = fetch
        self._started: dict[int, asyncio.Task[T]] = {}  # by fragment

    async def result(self, header: pb.UpdateHeader) -> T:
        """Returns the ranges for the header that was yielded last. Raises what ``fetch`` raises."""
        if header.fragment in self._started:
            return await self._started.pop(header.fragment)
        return await self._fetch(header)

    async def read_ahead(self, responses: Responses) -> Responses:
        """Yields the same messages, and raises the stream's error after the last of them."""
        queue: asyncio.Queue[pb.WatchResponse | None] = asyncio.Queue()
        reading = asyncio.create_task(self._read(responses, queue))
        reading.add_done_callback(lambda _: queue.put_nowait(None))  # None marks the end.
        try:
            while (response := await queue.get()) is not None:
                yield response
                queue.task_done()
            await reading
        finally:
            await cancel(reading, *self._started.values())

    async def _read(
        self, responses: Responses, queue: asyncio.Queue[pb.WatchResponse | None]
    ) -> None:
        """Queues each message once the consumer has finished the last, and starts fetches early."""
        previous_fragment: int | None = None
        async with aclosing(responses):
            async for response in responses:
                header = response.header
                fragment = header.fragment if is_announcement(header) else None
                # A fetch names the version that the learner holds, so it starts early only if the
                # consumer is working on an announcement of another fragment. Any other message
                # (None) may change this fragment's version.
                if fragment is not None and previous_fragment not in (None, fragment):
                    self._started[fragment] = asyncio.create_task(self._fetch(header))
                await queue.join()
                queue.put_nowait(response)
                previous_fragment = fragment
