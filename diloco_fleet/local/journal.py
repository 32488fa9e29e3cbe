"""The supervisor's journal, ``metrics/fleet.jsonl``, and its messages to the user."""

import time
from collections.abc import Callable
from pathlib import Path

from decoupled_diloco.telemetry.journal import Journal


class FleetJournal(Journal):
    """Records fleet events and shows them to the user.

    Args:
        path: the JSONL file; appended to.
        warn: shows one message, without recording it.
    """

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        super().__init__(path, time.time)
        self.warn = warn

    def record(self, kind: str, message: str = "", **values: object) -> None:
        """Records one event. A full disk does not raise.

        Args:
            kind: stable name of the event.
            message: text to show; empty shows nothing.
            **values: fields of the event, as JSON values.
        """
        if message:
            self.warn(message)
        self.write(kind, **values)
