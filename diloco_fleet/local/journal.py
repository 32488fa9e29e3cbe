"""The supervisor's journal, ``metrics/fleet.jsonl``, and its messages to the user."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from decoupled_diloco.telemetry.journal import Journal


class FleetJournal:
    """Records fleet events and shows them to the user.

    Args:
        path: the JSONL file; appended to.
        show: shows one message.
    """

    def __init__(self, path: Path, show: Callable[[str], None]) -> None:
        self._journal = Journal(path, time.time)
        self._show = show

    def record(self, kind: str, message: str = "", **values: object) -> None:
        """Records one event. A full disk does not raise.

        Args:
            kind: stable name of the event.
            message: text to show; empty shows nothing.
            **values: fields of the event, as JSON values.
        """
        if message:
            self._show(message)
        self._journal.write(kind, **values)

    def close(self) -> None:
        """Closes the file."""
        self._journal.close()

    def warn(self, message: str) -> None:
        """Shows a message without recording it."""
        self._show(message)
