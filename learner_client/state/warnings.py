"""Warnings that a learner has logged and has yet to send to the synchronizer."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Final

from decoupled_diloco.errors import Reason

_MAX_PENDING: Final = 16
_MAX_CHARACTERS: Final = 1000


class PendingWarnings:
    """A queue that keeps the newest warnings through an outage. Any thread may add to it."""

    def __init__(self) -> None:
        self._pending: deque[tuple[Reason, str]] = deque(maxlen=_MAX_PENDING)
        self.are_kept = False

    def add(self, reason: Reason, message: str) -> None:
        """Queues a warning."""
        self._pending.append((reason, message[:_MAX_CHARACTERS]))

    def keep_for_leave(self) -> None:
        """Holds the warnings back from now on, so that the ``Leave`` request carries them.

        The report stream is about to close, and could lose them.
        """
        self.are_kept = True

    def take(self) -> Iterator[tuple[Reason, str]]:
        """Removes and yields the warnings, oldest first. Only the background thread calls it."""
        while self._pending:
            yield self._pending.popleft()
