"""The clock, randomness and threading of the background work, replaceable in tests."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from learner_client.core.retry import Backoff


def _loop_time() -> float:
    """Returns the running loop's time, which is virtual in a simulated loop."""
    return asyncio.get_running_loop().time()


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """The clock, random generator and threading that a learner's background work uses.

    Attributes:
        sleep: waits for a number of seconds, for example between retries.
        rng: the source of jitter and request ids.
        clock: returns monotonic seconds, consistent with ``sleep``.
        step_clock: returns the seconds that time the inner steps, on the training thread.
        has_time: False disables heartbeats and timeouts.
        has_threads: False runs tensor work in the event loop itself.
    """

    sleep: Callable[[float], Awaitable[None]] = asyncio.sleep
    rng: random.Random = field(default_factory=random.SystemRandom)
    clock: Callable[[], float] = _loop_time
    step_clock: Callable[[], float] = time.perf_counter
    has_time: bool = True
    has_threads: bool = True

    async def offload[T](self, work: Callable[[], T]) -> T:
        """Runs blocking work in a thread, or inline if ``has_threads`` is False."""
        return await asyncio.to_thread(work) if self.has_threads else work()

    async def back_off(self, backoff: Backoff) -> None:
        """Counts a failure, and waits before the next attempt."""
        await self.sleep(backoff.failed(self.rng.random()))

    def limit(self, seconds: float) -> asyncio.Timeout:
        """Returns a timeout for ``async with``. It never fires if ``has_time`` is False."""
        return asyncio.timeout(seconds if self.has_time else None)
