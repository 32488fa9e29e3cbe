"""Threads and pools that begin with their creator's per-thread state, such as its current GPU."""

import contextlib
import functools
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

Restore = Callable[[], None]

_captures: Final[list[Callable[[], Restore | None]]] = []


def inherit(capture: Callable[[], Restore | None]) -> None:
    """Calls ``capture`` on the creator of each later thread, and its result on that thread."""
    _captures.append(capture)


class Thread(threading.Thread):
    """A thread with the state of the one that starts it."""

    def start(self) -> None:
        """Captures the state, and starts the thread."""
        self._restores = _capture()
        super().start()

    def run(self) -> None:
        """Restores the state, and calls the target."""
        _restore(self._restores)
        super().run()


def thread_pool(size: int | None, name: str) -> ThreadPoolExecutor:
    """Returns a pool whose threads have the state of this one. None is Python's default size."""
    return ThreadPoolExecutor(size, name, functools.partial(_restore, _capture()))


@contextlib.contextmanager
def run_beside(work: Callable[[threading.Event], None], name: str) -> Iterator[None]:
    """Runs ``work`` in a thread. The end of the block sets its event, and joins the thread."""
    done = threading.Event()
    thread = Thread(target=work, args=(done,), name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _capture() -> list[Restore]:
    return [restore for capture in _captures if (restore := capture()) is not None]


def _restore(restores: Sequence[Restore]) -> None:
    for restore in restores:
        restore()
