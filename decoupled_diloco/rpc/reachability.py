"""Ends a wait that takes too long, or whose peer can no longer be reached."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from decoupled_diloco.errors import DilocoError


async def is_set_within(event: asyncio.Event, limit_s: float | None) -> bool:
    """Waits for an event, and returns False if ``limit_s`` seconds pass first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            return await event.wait()
    return False


@asynccontextmanager
async def while_reachable(
    check: Callable[[], Awaitable[None]], interval_s: float
) -> AsyncIterator[None]:
    """Repeats a check beside the block, and interrupts the block with its first DilocoError.

    This is for a wait that may rightly take any time, on a connection that carries tensors. Pings
    there are allowed a minute, and a proxy hides a broken link from TCP.

    Args:
        check: raises DilocoError if the peer does not answer.
        interval_s: the pause before each check, seconds.
    """
    failure: DilocoError | None = None

    async def watch(deadline: asyncio.Timeout) -> None:
        nonlocal failure
        try:
            while True:
                await asyncio.sleep(interval_s)
                await check()
        except DilocoError as error:
            failure = error
            deadline.reschedule(0)

    try:
        async with asyncio.timeout(None) as deadline:
            watcher = asyncio.create_task(watch(deadline))
            try:
                yield
            finally:
                watcher.cancel()
    except TimeoutError as error:
        raise failure or error from None
