"""The leader's clock, which stands still while the leader does."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

_TICK_S: Final = 0.25
_LONGEST_GAP_S: Final = 2 * _TICK_S


class _Tick(NamedTuple):
    loop_time: float
    paused_s: float


class AwakeClock:
    """Monotonic seconds, without the time in which the event loop did not run.

    A leader that was paused, as in the migration of a virtual machine, finds heartbeats and pushes
    unread in its sockets. By this clock no deadline has passed meanwhile, so no learner loses its
    round or its data leases for the leader's pause. The leader lease must use the real clock.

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

    async def run(self) -> None:
        """Notices pauses until it is cancelled. Before that, the clock never stands still."""
        self._loop_time = asyncio.get_running_loop().time
        self._tick = _Tick(self._loop_time(), 0.0)
        while True:
            await asyncio.sleep(_TICK_S)
            now = self._loop_time()
            self._tick = _Tick(now, self._paused_s(self._tick, now))

    @staticmethod
    def _paused_s(tick: _Tick, loop_time: float) -> float:
        return tick.paused_s + max(loop_time - tick.loop_time - _LONGEST_GAP_S, 0.0)
