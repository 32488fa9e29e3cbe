"""Gives commits priority over checkpoints on the disk.

A commit waits for three syncs in a row, and each of them waits for every write that the disk has
already accepted. A checkpoint therefore writes small slices, and pauses between them for commits.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Final

_PATIENCE: Final = 4
"""The longest pause, as a multiple of the preceding write's time. Without this bound, a run whose
commits never end would never finish a checkpoint, and its logs would fill the disk."""


class CommitPriority:
    """Tracks the threads that write for a commit. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._threads: set[int] = set()

    @property
    def is_held(self) -> bool:
        """Whether the calling thread is inside `hold`."""
        return threading.get_ident() in self._threads

    @contextlib.contextmanager
    def hold(self) -> Iterator[None]:
        """Makes `give_way` wait during the block. It is not reentrant."""
        with self._changed:
            self._threads.add(threading.get_ident())
        try:
            yield
        finally:
            with self._changed:
                self._threads.remove(threading.get_ident())
                self._changed.notify_all()

    def give_way(self, written_s: float) -> None:
        """Pauses for the commits in flight, after a write that took ``written_s`` seconds."""
        with self._changed:
            self._changed.wait_for(lambda: not self._threads, _PATIENCE * written_s)
