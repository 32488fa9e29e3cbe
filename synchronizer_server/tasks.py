"""Runs coroutines side by side."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from typing import Any


async def first_of(*works: Awaitable[object]) -> None:
    """Waits for the first to finish, cancels the others, and re-raises its exception."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(*tasks)
    for task in done:
        task.result()


@asynccontextmanager
async def interrupted_by(signal: asyncio.Future[Any]) -> AsyncIterator[None]:
    """Leaves the block quietly, wherever it waits, once a future is done. It needs no task."""
    limit = asyncio.timeout(None)
    is_inside = True

    def interrupt(_: object) -> None:
        if is_inside:  # A callback that is already scheduled cannot be removed.
            expire(limit)

    signal.add_done_callback(interrupt)
    try:
        async with limit:
            yield
    except TimeoutError:
        if not limit.expired():
            raise
    finally:
        is_inside = False
        signal.remove_done_callback(interrupt)


def expire(limit: asyncio.Timeout) -> None:
    """Lets a timeout whose block is running end now."""
    if not limit.expired():
        limit.reschedule(asyncio.get_running_loop().time())


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks, and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
