"""Runs coroutines side by side."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Coroutine, Iterator
from contextlib import contextmanager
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


@contextmanager
def interrupted_by(signal: asyncio.Future[Any]) -> Iterator[None]:
    """Leaves the block quietly, wherever it waits, once a future is done. It starts no task."""
    task = asyncio.current_task()
    assert task is not None, "only a task can wait"
    num_requests = task.cancelling()
    is_inside = True
    is_interrupted = False

    def interrupt(_: object) -> None:
        nonlocal is_interrupted
        if is_inside:  # A callback that is already scheduled cannot be removed.
            is_interrupted = task.cancel()

    signal.add_done_callback(interrupt)
    try:
        yield
    except asyncio.CancelledError:
        if not is_interrupted or task.cancelling() > num_requests + 1:
            raise
    finally:
        is_inside = False
        signal.remove_done_callback(interrupt)
        if is_interrupted:
            task.uncancel()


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
