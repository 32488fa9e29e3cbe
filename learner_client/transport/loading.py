"""Follows synchronizers that are loading their stores, so that a join waits for them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.core.progress import Reminder

_LOG = logging.getLogger("learner_client")
_MAX_DIGITS: Final = 18


def number_in(error: DilocoError, key: str) -> int | None:
    """Returns a detail of a peer's error, or None unless it is a whole number."""
    text = error.details.get(key, "")
    return int(text) if text.isascii() and text.isdigit() and len(text) <= _MAX_DIGITS else None


class LoadWatcher:
    """Reads the count of loaded fragments in the errors of synchronizers that cannot serve yet.

    Only a new highest count is an advance, so a process that keeps crashing while it loads cannot
    keep a learner waiting. An error without a count is ignored.

    Args:
        name: the caller's name, for log lines.
        clock: returns monotonic seconds. It may need a running event loop.

    Attributes:
        on_advance: called when a load has advanced.
    """

    def __init__(self, name: str, clock: Callable[[], float]) -> None:
        self._name = name
        self._clock = clock
        self._reminder: Reminder | None = None
        self._highest: dict[tuple[str, Reason], int] = {}
        self.on_advance: Callable[[], None] = lambda: None

    def observe(self, address: str, error: DilocoError) -> None:
        """Reads the count in any error of the synchronizer at an address."""
        key = address, error.reason  # A leader counts only the ranges of its shards.
        before = self._highest.get(key, 0)
        count = number_in(error, "num_loaded") or 0
        if count <= before:
            return
        self._highest[key] = count
        self.on_advance()
        self._reminder = self._reminder or Reminder(self._clock)
        # The first count may come from a standby whose load ended long ago.
        if before and self._reminder.is_due():
            _LOG.info("%s: the synchronizer at %s is still loading the model", self._name, address)
