"""Marks the snapshots of rounds that a restore has discarded.

A mark is an empty file in the snapshot's own folder, so it outlives the store. Its name gives the
line of the run that went back (see `snapshots.line_of`), because the rollback of a copy must not
discard anything for an original that is still training.
"""

import re
from pathlib import Path
from typing import Final

from decoupled_diloco.files import fsync_path, storage_errors
from decoupled_diloco.storage import objects
from decoupled_diloco.values.urls import Url

MARK_SUFFIX: Final = ".discarded"

_MARK: Final = re.compile(r"line-([0-9]+)" + re.escape(MARK_SUFFIX))


def read_marks(snapshot: Path | Url) -> frozenset[int]:
    """Returns the lines that have discarded a snapshot. Raises the errors of its storage."""
    if isinstance(snapshot, Url):
        names = list(objects.sizes(snapshot))
    else:
        with storage_errors(snapshot, "reading"):
            try:
                names = [path.name for path in snapshot.iterdir()]
            except FileNotFoundError:  # A running leader has just pruned it.
                names = []
    return frozenset(int(match[1]) for name in names if (match := _MARK.fullmatch(name)))


def write_mark(snapshot: Path | Url, line: int) -> None:
    """Records durably that a line has discarded a snapshot. Raises the errors of its storage."""
    mark = _mark_of(snapshot, line)
    if isinstance(mark, Url):
        objects.write(mark, [b""])
        return
    with storage_errors(mark, "writing"):
        mark.touch()
        fsync_path(mark.parent)


def remove_mark(snapshot: Path | Url, line: int) -> None:
    """Undoes `write_mark`. Without such a mark, it needs no permission to write."""
    if line not in read_marks(snapshot):
        return
    mark = _mark_of(snapshot, line)
    if isinstance(mark, Url):
        objects.remove([mark])
        return
    with storage_errors(mark, "writing"):
        mark.unlink(missing_ok=True)
        fsync_path(mark.parent)


def _mark_of(snapshot: Path | Url, line: int) -> Path | Url:
    return snapshot / f"line-{line}{MARK_SUFFIX}"
