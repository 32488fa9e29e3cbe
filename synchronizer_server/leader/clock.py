"""The leader's clock, which stops while the leader's process is paused."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

_TICK_S: Final = 0.25
_LONGEST_GAP_S: Final = 2 * _TICK_S
_SHORTEST_REPORTED_S: Final = 2.0
"""Shorter pauses are common on a busy machine."""


class _Tick(NamedTuple):
    loop_time: float
    paused_s: float


class AwakeClock:
    """Monotonic seconds, without the time in which the event loop did not run.

    A leader that was paused, as in the migration of a virtual machine, finds heartbeats and pushes
    unread in its sockets. This clock skips the pause, so no deadline expires, and no learner loses
    its round or its data leases because of it. The leader lease must use the real clock.

    Args:
        clock: monotonic seconds.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._loop_time: Callable[[], float] = clock
        self._tick: _Tick | None = None
        self._latest = clock()

    def __call__(self) -> float:
        """Returns the time, seconds. Any thread may call it."""
        now = self._clock()
        if self._tick is not None:
            now -= self._paused_s(self._tick, self._loop_time())
        # The two clocks are read at slightly different moments.
        self._latest = max(self._latest, now)
        return self._latest

    async def run(self, on_pause: Callable[[float], None]) -> None:
        """Detects pauses until it is cancelled. The clock skips no time before this is called.

        Args:
            on_pause: is called after each long pause, with its seconds.
        """
        self._loop_time = asyncio.get_running_loop().time
        self._tick = _Tick(self._loop_time(), 0.0)
        while True:
            await asyncio.sleep(_TICK_S)
            now = self._loop_time()
            late_s = now - self._tick.loop_time - _TICK_S
            self._tick = _Tick(now, self._paused_s(self._tick, now))
            if late_s >= _SHORTEST_REPORTED_S:
                on_pause(late_s)

    @staticmethod
    def _paused_s(tick: _Tick, loop_time: float) -> float:
        return tick.paused_s + max(loop_time - tick.loop_time - _LONGEST_GAP_S, 0.0)
