"""Output for the live view: a table that is redrawn, or periodic plain lines."""

from __future__ import annotations

import textwrap
import time
from collections.abc import Callable
from typing import Final

from rich.console import Console
from rich.live import Live

from decoupled_diloco.text import printable
from diloco_fleet.view.live import Scene, plain_line, render

TABLE_INTERVAL_S: Final = 0.5
LINE_INTERVAL_S: Final = 10.0
_COLUMNS: Final = 100
_INDENT: Final = " " * len("00:00:00 ")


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
        self._due = 0.0

    def __enter__(self) -> LineScreen:
        return self

    def __exit__(self, *_: object) -> None:
        return

    def show(self, message: str) -> None:
        """Writes a message."""
        self._write_stamped(printable(message))

    def tick(self, scene: Callable[[], Scene]) -> None:
        """Writes the progress when the interval is over."""
        if time.monotonic() >= self._due:
            self._due = time.monotonic() + LINE_INTERVAL_S
            self._write_stamped(f"\n{_INDENT}".join(_fitted(plain_line(scene()))))

    def _write_stamped(self, text: str) -> None:
        try:
            self._write(f"{time.strftime('%H:%M:%S')} {text}")
        except BrokenPipeError:
            self._write = lambda _: None


def _fitted(line: str) -> list[str]:
    """Breaks a line between its parts, and within a part only if that alone is too long."""
    width = _COLUMNS - len(_INDENT)
    lines: list[str] = []
    for part in line.split(" | "):
        if lines and len(joined := f"{lines[-1]} | {part}") <= width:
            lines[-1] = joined
        else:
            lines += textwrap.wrap(part, width, break_on_hyphens=False)
    return lines


Screen = TableScreen | LineScreen


def open_screen(console: Console, write: Callable[[str], None]) -> Screen:
    """Returns a table where the console is a terminal that can show one, lines elsewhere."""
    if console.is_terminal and not console.is_dumb_terminal:
        return TableScreen(console)
    return LineScreen(write)
