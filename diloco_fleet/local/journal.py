"""The supervisor's journal, ``metrics/fleet.jsonl``, and its messages to the user."""

import time
from collections.abc import Callable
from pathlib import Path

from decoupled_diloco.telemetry.journal import Journal


class FleetJournal(Journal):
    """Records fleet events and shows them to the user. ``warn`` shows one without recording it."""

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        super().__init__(path, time.time)
        self.warn = warn

    def record(self, kind: str, message: str = "", **values: object) -> None:
        """Records an event with JSON values, and shows its message if it has one.

        A full disk does not raise.
        """
        if message:
            self.warn(message)
        self.write(kind, **values)
