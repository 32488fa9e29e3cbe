"""Builds status frames on demand, at a limited rate, and shares them among all viewers.

Sampling runs in the event loop that serves learners, so the cost of one sample sets the pause
before the next.
"""

from __future__ import annotations

import asyncio
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

from synchronizer_server.http.facts import Sources, sample

_MAX_LOAD: Final = 0.05
"""Maximum share of event loop time for frames, and likewise for scrapes."""
_MAX_BYTES_PER_S: Final = 1_000_000
"""Maximum data rate to one viewer."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Frame:
    """The encoded status of the fleet at one moment.

    Attributes:
        number: sequence number, from 1.
        body: JSON in one line.
        event: the body as a server-sent event, encoded once for all viewers.
        packed: the event as a block of a gzip stream that began with `GZIP_HEADER`, at a sixth of
            the size. The block refers to no earlier one, so every viewer can get the same bytes.
    """

    number: int
    body: bytes
    event: bytes
    packed: bytes


GZIP_HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"


def pack(text: bytes) -> bytes:
    """Compresses text into a block of a gzip stream that the receiver can decode at once."""
    packer = zlib.compressobj(level=1, wbits=-zlib.MAX_WBITS)
    return packer.compress(text) + packer.flush(zlib.Z_FULL_FLUSH)


class Throttled(Generic[T]):
    """Computes a value on demand and caches it for a while.

    Args:
        collect: collects the inputs in the event loop, and returns a function that computes the
            value in a thread.
        pause_s: minimum seconds between two computations.
    """

    def __init__(self, collect: Callable[[], Callable[[], T]], pause_s: float) -> None:
        self._collect = collect
        self._pause_s = pause_s
        self._work: asyncio.Task[T] | None = None
        self._next_at = time.monotonic()

    async def get(self) -> T:
        """Returns the last value if it is recent or being computed, or else a new one."""
        if self._work is None or (self._work.done() and time.monotonic() >= self._next_at):
            self._work = asyncio.get_running_loop().create_task(self._make())
        # A caller that disconnects must not cancel the work for the others.
        return await asyncio.shield(self._work)

    async def _make(self) -> T:
        begun = time.monotonic()
        finish = self._collect()
        cost_s = time.monotonic() - begun
        made = await asyncio.to_thread(finish)
        self._next_at = begun + cost_s + max(self._pause_s, cost_s / _MAX_LOAD)
        return made


class Feed:
    """Builds a frame when a viewer needs one, and shares it with the others.

    Args:
        sources: the sources of the page's data.
        pause_s: minimum seconds between two frames.

    Attributes:
        pause_s: the current pause, which is longer after a costly or large frame.
    """

    def __init__(self, sources: Sources, *, pause_s: float) -> None:
        self._sources = sources
        self._shortest_s = self.pause_s = pause_s
        self._next_at = time.monotonic()
        self._newest = Frame(0, b"", b"", b"")
        self._work: asyncio.Task[None] | None = None
        self._closed = False

    @property
    def num_frames(self) -> int:
        """Number of frames built so far."""
        return self._newest.number

    async def newest(self) -> Frame | None:
        """Returns the last frame if it is recent, or else a new one; None once closed."""
        seen = self._newest.number
        is_recent = seen > 0 and time.monotonic() < self._next_at
        return await self.after(seen - 1 if is_recent else seen)

    async def after(self, number: int) -> Frame | None:
        """Returns a frame newer than ``number``; None once closed."""
        while not self._closed and self._newest.number <= number:
            if self._work is None:
                self._work = asyncio.get_running_loop().create_task(self._refresh())
            work = self._work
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
            self._next_at = time.monotonic() + self.pause_s  # also pause after a failure
            begun = time.monotonic()
            encode = sample(self._sources)
            cost_s = time.monotonic() - begun
            made = await asyncio.to_thread(self._make, encode, cost_s / _MAX_LOAD)
            self._newest, self.pause_s = made
            self._next_at = time.monotonic() + self.pause_s
        finally:
            self._work = None

    def _make(self, encode: Callable[[], bytes], least_s: float) -> tuple[Frame, float]:
        """Returns the frame and the pause before the next one. Runs in a thread."""
        body = encode()
        pause_s = max(self._shortest_s, least_s, len(body) / _MAX_BYTES_PER_S)
        body = b'{"pause_s":%.3f,%b' % (pause_s, body[1:])
        event = b"event: status\ndata: %b\n\n" % body
        return Frame(self._newest.number + 1, body, event, pack(event)), pause_s
