"""Output for the live view: a table that is redrawn, or periodic plain lines."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from rich.console import Console
from rich.live import Live

from decoupled_diloco.text import printable
from diloco_fleet.view.live import Scene, render
from diloco_fleet.view.plain_lines import note_lines, progress_line

TABLE_INTERVAL_S: Final = 0.5
LINE_INTERVAL_S: Final = 10.0


class TableScreen:
    """A table at the bottom of a terminal; messages scroll above it."""

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False, transient=False)
        self._due = 0.0

    def __enter__(self) -> TableScreen:
        self._live.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._live.stop()

    def show(self, message: str) -> None:
        """Shows a message above the table."""
        self._console.print(printable(message), markup=False, emoji=False, highlight=False)

    def tick(self, scene: Callable[[], Scene]) -> None:
        """Redraws the table about twice a second."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + TABLE_INTERVAL_S
            self._live.update(render(scene()), refresh=True)


class LineScreen:
    """Writes timestamped plain lines. A closed pipe does not stop the fleet."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write
        self._notes: list[str] = []
        self._due = 0.0

    def __enter__(self) -> LineScreen:
        return self

    def __exit__(self, *_: object) -> None:
        return

    def show(self, message: str) -> None:
        """Writes a message."""
        self._write_stamped(printable(message))

    def tick(self, scene: Callable[[], Scene]) -> None:
        """Writes the progress when the interval is over, and the notes that have changed."""
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + LINE_INTERVAL_S
        current = scene()
        notes = note_lines(current)
        for line in (progress_line(current), *(x for x in notes if x not in self._notes)):
            self._write_stamped(line)
        self._notes = notes

    def _write_stamped(self, text: str) -> None:
        try:
            self._write(f"{time.strftime('%H:%M:%S')} {text}")
        except BrokenPipeError:
            self._write = lambda _: None


Screen = TableScreen | LineScreen


def open_screen(console: Console, write: Callable[[str], None]) -> Screen:
    """Returns a table where the console is a terminal that can show one, lines elsewhere."""
    if console.is_terminal and not console.is_dumb_terminal:
        return TableScreen(console)
    return LineScreen(write)
