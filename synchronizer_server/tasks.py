"""Runs coroutines side by side."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Coroutine
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, TypeVar, cast

T = TypeVar("T")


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


async def shielded(work: Coroutine[Any, Any, T]) -> T:
    """Like `asyncio.shield`, but the work gets a task of its own only if the caller is cancelled.

    Until then it runs in the caller's task, so it must not use that task, as a timeout does.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            awaited = work.send(None)
        except StopIteration as end:
            return cast("T", end.value)
        if awaited is None:  # The work only lets other tasks run.
            return await asyncio.shield(work)
        # Awaiting that future itself would pass a cancellation on to it.
        awaited.add_done_callback(partial(_wake, is_ready := loop.create_future()))
        try:
            await is_ready
        except asyncio.CancelledError:
            awaited.add_done_callback(lambda _: loop.create_task(work))
            raise


def _wake(waiter: asyncio.Future[None], _: object) -> None:
    if not waiter.cancelled():
        waiter.set_result(None)


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks, and waits until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
