"""Builds status frames and scrapes on demand, at a limited rate, and shares them among all clients.

Sampling runs in the event loop that serves learners, so the cost of one sample sets the pause
before the next.
"""

import asyncio
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from synchronizer_server.http.facts import Sources, sample
from synchronizer_server.http.metrics import Exposition

_MAX_LOAD: Final = 0.05
"""Maximum share of event loop time for frames, and likewise for scrapes."""
_MAX_BYTES_PER_S: Final = 1_000_000
"""Maximum data rate to one viewer."""


@dataclass(frozen=True, slots=True)
class Frame:
    """The encoded status of the fleet at one moment.

    Attributes:
        body: JSON in one line.
        event: the body as a server-sent event, encoded once for all viewers.
        packed: the event as a block of a gzip stream that began with `GZIP_HEADER`, at a sixth of
            the size. The block refers to no earlier one, so every viewer can get the same bytes.
    """

    body: bytes
    event: bytes
    packed: bytes


GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"


def pack(text: bytes) -> bytes:
    """Compresses text into a block of a gzip stream that the receiver can decode at once."""
    packer = zlib.compressobj(level=1, wbits=-zlib.MAX_WBITS)
    return packer.compress(text) + packer.flush(zlib.Z_FULL_FLUSH)


type Finish[T] = Callable[[float], tuple[T, float]]
"""Given the shortest pause in seconds, returns a value and the pause that must follow it."""


def sample_frame(sources: Sources) -> Finish[Frame]:
    """Samples the status for a `Feed`. A large frame is followed by a longer pause."""
    encode = sample(sources)

    def finish(least_s: float) -> tuple[Frame, float]:
        body = encode()
        pause_s = max(least_s, len(body) / _MAX_BYTES_PER_S)
        body = b'{"pause_s":%.3f,%b' % (pause_s, body[1:])
        event = b"event: status\ndata: %b\n\n" % body
        return Frame(body, event, pack(event)), pause_s

    return finish


def sample_metrics(sources: Sources) -> Finish[Exposition]:
    """Samples the metrics for a `Feed`."""
    render = sources.metrics()
    return lambda least_s: (render(), least_s)


class Feed[T]:
    """Builds a value when a client needs one, and shares it with the others.

    Args:
        collect: collects the inputs in the event loop. The function that it returns runs in a
            thread, and only one at a time.
        pause_s: minimum seconds between two values.

    Attributes:
        pause_s: the current pause, which is longer after a costly or large value.
        num_built: the values so far.
    """

    def __init__(self, collect: Callable[[], Finish[T]], pause_s: float) -> None:
        self._collect = collect
        self._shortest_s = self.pause_s = pause_s
        self.num_built = 0
        self._next_at = time.monotonic()
        self._newest: T | None = None
        self._work: asyncio.Task[None] | None = None
        self._closed = False

    async def newest(self) -> T | None:
        """Returns the last value if it is recent, or else a new one; None once closed."""
        return await self.after(None if time.monotonic() < self._next_at else self._newest)

    async def after(self, seen: T | None) -> T | None:
        """Returns a value newer than ``seen``; None once closed."""
        while not self._closed and (self._newest is None or self._newest is seen):
            if self._work is None:
                self._work = asyncio.get_running_loop().create_task(self._refresh())
            work = self._work
            # Unlike `await work`, this lets no client that disconnects cancel it for the others.
            await asyncio.wait((work,))
            if not work.cancelled():
                work.result()
        return None if self._closed else self._newest

    def close(self) -> None:
        """Wakes all waiters, which then get None."""
        self._closed = True
        if self._work is not None:
            self._work.cancel()

    async def _refresh(self) -> None:
        try:
            await asyncio.sleep(max(self._next_at - time.monotonic(), 0.0))
            begun = time.monotonic()
            finish = self._collect()
            least_s = max(self._shortest_s, (time.monotonic() - begun) / _MAX_LOAD)
            self._newest, self.pause_s = await asyncio.to_thread(finish, least_s)
            self.num_built += 1
        except Exception:
            self._newest = None  # The pause follows a failure too, and must not serve old values.
            raise
        finally:
            self._next_at = time.monotonic() + self.pause_s
            self._work = None
