"""Builds status frames and scrapes on demand, at a limited rate, and shares them among all clients.

Sampling runs in the event loop that serves learners, so the cost of one sample sets the pause
before the next.
"""

import asyncio
import time
from collections.abc import Callable
from typing import Final

_MAX_LOAD: Final = 0.05
"""Maximum share of event loop time for frames, and likewise for scrapes."""

type Finish[T] = Callable[[float], tuple[T, float]]
"""Given the shortest pause in seconds, returns a value and the pause that must follow it."""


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
