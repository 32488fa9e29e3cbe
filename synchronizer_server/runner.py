"""Runs tensor work and storage off the event loop, one job at a time, in order."""

import asyncio
import contextlib
import threading
import weakref
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, Protocol

_Job = tuple[Callable[[], Any], asyncio.Future[Any]]


class Runner(Protocol):
    """Runs jobs one at a time in the order in which they were submitted."""

    def submit[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queues a job; the future belongs to the running loop."""

    def submit_brief[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Like `submit`, for a job that never blocks and costs less than waking a thread.

        A runner that has no other job may run it at once, on the event loop.
        """
        return self.submit(job)


class ThreadRunner:
    """Runs jobs in a dedicated thread, so that reports and streams never wait for a merge.

    ``run_in_executor`` would spend several times as long on each job, for its second future and its
    locks. A job whose future is cancelled does not start.
    """

    def __init__(self, name: str) -> None:
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._unfinished: set[asyncio.Future[Any]] = set()
        self._thread = threading.Thread(
            target=_work, args=[self._jobs, self._unfinished], name=name, daemon=True
        )
        self._stop = weakref.finalize(self, self._jobs.put, None)
        self._thread.start()

    def submit[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """Queues a job; the future belongs to the running loop. Raises RuntimeError if closed."""
        if not self._stop.alive:
            raise RuntimeError(f"the runner {self._thread.name!r} is closed")
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._unfinished.add(future)
        self._jobs.put((job, future))
        return future

    def submit_brief[T](self, job: Callable[[], T]) -> asyncio.Future[T]:
        """See `Runner`."""
        if self._unfinished or not self._stop.alive:
            return self.submit(job)
        return run_at_once(job)

    def close(self, timeout_s: float | None = None) -> None:
        """Waits for submitted jobs, for at most ``timeout_s``, and accepts no new ones."""
        self._stop()
        self._thread.join(timeout_s)


def _work(jobs: SimpleQueue[_Job | None], unfinished: set[asyncio.Future[Any]]) -> None:
    while (job := jobs.get()) is not None:
        _run(*job)
        unfinished.remove(job[1])
        del job  # or its tensors would stay in memory until the next one


def _run[T](job: Callable[[], T], future: asyncio.Future[T]) -> None:
    if future.cancelled():
        return
    try:
        _settle(future, future.set_result, job())
    except BaseException as error:
        _settle(future, future.set_exception, error)
        del future, job  # The traceback refers to this frame, and they would close a cycle.


def _settle[T](future: asyncio.Future[Any], setter: Callable[[T], object], outcome: T) -> None:
    with contextlib.suppress(RuntimeError):  # the loop is closed
        future.get_loop().call_soon_threadsafe(lambda: future.cancelled() or setter(outcome))


def run_at_once[T](job: Callable[[], T]) -> asyncio.Future[T]:
    """Runs a job in the caller, and returns a future that has its result or its exception."""
    try:
        return completed(job())
    except Exception as error:
        return _failed(error)


def _failed(error: Exception) -> asyncio.Future[Any]:
    future = asyncio.get_running_loop().create_future()
    future.set_exception(error)
    return future


def completed[T](result: T) -> asyncio.Future[T]:
    """Returns a future of the running loop that has its result already."""
    future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
    future.set_result(result)
    return future
