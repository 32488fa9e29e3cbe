"""Helpers for groups of asyncio tasks."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks, waits for them to end and discards their exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def ends_within(task: asyncio.Future[Any], timeout_s: float) -> bool:
    """Waits for a task, and returns whether it has ended. A timeout does not cancel it."""
    done, _ = await asyncio.wait([task], timeout=timeout_s)
    return bool(done)


async def guarded[T](work: Awaitable[T], guard: Coroutine[Any, Any, None]) -> T:
    """Returns the result of ``work``, unless an endless ``guard`` beside it raises first."""
    working = asyncio.ensure_future(work)
    guarding = asyncio.create_task(guard)
    try:
        await asyncio.wait((working, guarding), return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            guarding.result()
        return working.result()
    finally:
        await cancel(working, guarding)


async def together(*streams: Coroutine[Any, Any, None]) -> None:
    """Runs coroutines concurrently. The first failure cancels the others and is raised."""
    tasks = [asyncio.get_running_loop().create_task(stream) for stream in streams]
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
    finally:
        await cancel(*tasks)
    for task in tasks:
        if task in done:
            task.result()
