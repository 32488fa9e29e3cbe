"""Lets the background work of a join use the script's objects, on the training thread.

Only the training thread may touch the script's tensors, modules, optimizers, schedulers and
loaders. PyTorch changes them without the GIL, so even a read from another thread can corrupt the
heap. During training, the step boundary therefore makes copies for the background work.

A join has no boundary, but reads the initial weights and loads a checkpoint or a peer's state. The
background work hands each such job to the training thread, as an *errand*:

1. The training thread calls `open`, starts the background work, and waits in `run_until`. Under
   ``async with``, its event loop runs the errands instead.
2. A background thread passes a function to `call`, and gets its result or its exception.
3. The training thread calls `close` when the join has succeeded or failed. The script then runs
   again, so all further errands are refused.
"""

import asyncio
import contextvars
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from decoupled_diloco.errors import DilocoError, Reason


class Errands:
    """The functions that wait for the training thread. Until `open`, that is their creator."""

    def __init__(self) -> None:
        self._training_thread = threading.current_thread()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._changed = threading.Condition()
        self._waiting: deque[tuple[Callable[[], Any], Future[Any]]] = deque()
        self._is_open = False

    def open(self, loop: asyncio.AbstractEventLoop | None = None) -> None:
        """Makes the caller the training thread. Pass its running event loop, if it has one."""
        self._training_thread = threading.current_thread()
        self._loop = loop
        self._is_open = True

    def call[T](self, work: Callable[[], T]) -> T:
        """Runs ``work`` on the training thread, and blocks until it returns or raises.

        Raises:
            DilocoError: ``UNAVAILABLE`` if the join has ended.
        """
        if threading.current_thread() is self._training_thread:
            return work()
        result: Future[T] = Future()
        with self._changed:
            if not self._is_open:
                raise _refusal()
            # The context names the meter that counts the work's progress.
            self._waiting.append((partial(contextvars.copy_context().run, work), result))
            self._changed.notify()
            if self._loop is not None:
                self._loop.call_soon_threadsafe(self._run_next)
        return result.result()

    def run_until(self, done: Future[Any], has_expired: Callable[[], bool], poll_s: float) -> None:
        """Runs errands until the future is done, or else until ``has_expired`` returns True."""
        done.add_done_callback(self._wake)
        while not done.done() and not has_expired():
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or done.done(), poll_s)
            self._run_next()

    def close(self) -> None:
        """Refuses the waiting errands, and all later ones."""
        with self._changed:
            self._is_open = False
        while self._waiting:
            _, result = self._waiting.popleft()
            result.set_exception(_refusal())

    def _wake(self, _done: Future[Any]) -> None:
        with self._changed:
            self._changed.notify()

    def _run_next(self) -> None:
        if not self._waiting:
            return
        work, result = self._waiting.popleft()
        try:
            result.set_result(work())
        except Exception as error:
            result.set_exception(error)
        except BaseException:  # Ctrl-C ends the join, and must not leave the caller waiting.
            result.set_exception(_refusal())
            raise


def _refusal() -> DilocoError:
    return DilocoError(Reason.UNAVAILABLE, "the join has ended")
