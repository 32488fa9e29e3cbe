"""Shows the progress of writing a corpus on standard error."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from rich import progress
from rich.console import Console
from rich.filesize import decimal

_LINE_EVERY_S: Final = 10.0


@contextmanager
def reading_progress() -> Iterator[Callable[[int, int], None]]:
    """Yields a function of the bytes read and their total. A terminal gets a bar, a log lines."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield _lines(console)
        return
    columns = (*progress.Progress.get_default_columns(), progress.DownloadColumn())
    with progress.Progress(*columns, console=console, transient=True) as bar:
        task = bar.add_task("preparing the data", total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total or None)


def _lines(console: Console) -> Callable[[int, int], None]:
    due = time.monotonic() + _LINE_EVERY_S

    def show(done: int, total: int) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + _LINE_EVERY_S
            amount = f": {decimal(done)} of {decimal(total)}" if total else ""
            console.print(f"preparing the data{amount}", highlight=False)

    return show
