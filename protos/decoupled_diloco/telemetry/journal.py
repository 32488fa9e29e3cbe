"""Journals: one file of JSON lines per process, with the events that reports are built from."""

from __future__ import annotations

import errno
import json
import logging
import os
from collections.abc import Callable, Mapping
from io import FileIO
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import wall as wall_clock

logger = logging.getLogger(__name__)

Observer = Callable[[str, Mapping[str, object]], None]
"""Called with the kind and fields of every event as it is written. Must not raise."""


class Journal:
    """Appends events to a file; without a path it writes nothing.

    A failed write never interrupts training. While the disk is full, lines are dropped, and the
    start and end of the gap are each logged once. A partial line left by a failed write or a crash
    is terminated before the next line.

    Args:
        path: the file, appended to over restarts.
        wall: wall clock, in seconds since the epoch; for display, never for decisions.
        observer: receives every event, even without a path.

    Raises:
        DilocoError: STORAGE_FAILED or DISK_FULL where it cannot even be opened.
    """

    def __init__(
        self,
        path: Path | None,
        wall: Callable[[], float] = wall_clock,
        observer: Observer | None = None,
    ) -> None:
        self._path = path
        self._wall = wall
        self._observer = observer
        self._file: FileIO | None = None
        self._num_lost = 0
        self._torn = False
        if path is not None:
            try:
                path.parent.mkdir(parents=True, exist_ok=True)
                self._torn = _is_torn(path)
                self._file = path.open("ab", buffering=0)
            except OSError as error:
                full = error.errno in (errno.ENOSPC, errno.EDQUOT)
                raise DilocoError(
                    Reason.DISK_FULL if full else Reason.STORAGE_FAILED,
                    f"{path} cannot be opened for writing ({error.strerror}); "
                    + ("free some space" if full else "check the path and its permissions"),
                ) from error

    def write(self, kind: str, **fields: object) -> None:
        """Appends one event."""
        if self._observer is not None:
            self._observer(kind, fields)
        if self._file is None:
            return
        line = json.dumps({"kind": kind, "time": self._wall(), **fields}) + "\n"
        content = (("\n" if self._torn else "") + line).encode()
        try:
            if self._file.write(content) != len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            self._torn = True
            self._num_lost += 1
            if self._num_lost == 1:
                logger.error(
                    "cannot write to %s; dropping lines and continuing: %s", self._path, error
                )
            return
        self._torn = False
        if self._num_lost:
            logger.warning("%s is writable again; %d lines were lost", self._path, self._num_lost)
            self._num_lost = 0

    def close(self) -> None:
        """Closes the file."""
        if self._file is not None:
            self._file.close()
            self._file = None


def _is_torn(path: Path) -> bool:
    """Whether the file's last line lacks a newline."""
    try:
        with path.open("rb") as file:
            file.seek(-1, os.SEEK_END)
            return file.read(1) != b"\n"
    except OSError:  # it is missing or empty
        return False
