"""The finished runs, one JSON line each, from which a later call continues."""

import json
from collections.abc import Collection, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.journals import Lines, read_lines
from benchmarks.training.plan import Row
from decoupled_diloco.files import write_file

MAX_LATE: Final = 0.02
MAX_DELAY: Final = 5.0


def is_disturbed(line: Mapping[str, Any]) -> bool:
    """Whether the machine was late for too many of a run's steps, or for one of its faults."""
    return bool(line.get("late", 0) > MAX_LATE or line.get("delay", 0) > MAX_DELAY)


class Ledger:
    """Holds runs on one text. It raises ClickException if the file has runs on another."""

    def __init__(self, path: Path, text_hash: str) -> None:
        self._path = path
        self._text_hash = text_hash
        if any(x["text"] != text_hash for x in self.lines()):
            raise click.ClickException(
                f"{path} has runs on the text of another torch; delete it to begin anew"
            )

    def lines(self) -> Lines:
        """Returns all runs, oldest first."""
        return read_lines(self._path)

    def find(self, row: Row) -> Lines:
        """Returns the runs of a row."""
        return [x for x in self.lines() if Row(**x["row"]) == row]

    def forget(self, cells: Collection[tuple[str, str]]) -> None:
        """Deletes the runs of these systems in these situations, and keeps their trials."""
        kept = (
            line
            for line in self.lines()
            if not (row := Row(**line["row"])).seed or (row.system, row.situation) not in cells
        )
        write_file(self._path, "".join(f"{json.dumps(line)}\n" for line in kept))

    def add(self, row: Row, result: Mapping[str, Any]) -> None:
        """Appends a run."""
        with self._path.open("a", encoding="utf-8") as file:
            print(json.dumps({"row": asdict(row), "text": self._text_hash, **result}), file=file)
