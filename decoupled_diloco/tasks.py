"""Runs coroutines side by side, and bounds or interrupts the wait for them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any, cast

from decoupled_diloco.errors import DilocoError


async def cancel(*tasks: asyncio.Future[Any]) -> None:
    """Cancels tasks, waits for them to end and discards their exceptions."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


async def is_set_within(event: asyncio.Event, limit_s: float | None) -> bool:
    """Waits for an event, and returns False if ``limit_s`` seconds pass first."""
    with suppress(TimeoutError):
        async with asyncio.timeout(limit_s):
            return await event.wait()
    return False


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


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Returns a future with the outcome of some work, which goes on if that future is cancelled.

    `asyncio.shield` logs an error if the work then fails. Here that is ordinary: a learner hangs
    up, and its push is refused afterwards.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.done():
            return
        if inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    def let_go(_: object) -> None:
        # A future that lasts for a term would otherwise collect a callback from every waiter.
        inner.remove_done_callback(pass_on)
        inner.remove_done_callback(_mark_as_seen)
        inner.add_done_callback(_mark_as_seen)

    inner.add_done_callback(pass_on)
    outer.add_done_callback(let_go)
    return outer


def _mark_as_seen(future: asyncio.Future[Any]) -> None:
    if not future.cancelled():
        future.exception()


async def shielded[T](work: Coroutine[Any, Any, T]) -> T:
    """Like `shield`, but the work gets a task of its own only if the caller is cancelled.

    Until then it runs in the caller's task, so it must not use that task, as a timeout does.
    """
    loop = asyncio.get_running_loop()
    while True:
        try:
            awaited = work.send(None)
        except StopIteration as end:
            return cast("T", end.value)
        if awaited is None:  # The work only lets other tasks run.
            return await shield(work)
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
