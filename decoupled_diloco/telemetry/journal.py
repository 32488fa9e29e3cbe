"""Journals: one file of JSON lines per process, with the events that reports are built from."""

import errno
import json
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from io import FileIO
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.fault_points import wall as wall_clock
from decoupled_diloco.files import make_private_folder, storage_errors
from decoupled_diloco.spool import Spool
from decoupled_diloco.telemetry.segments import move_to_segment
from decoupled_diloco.telemetry.summary import fold_old_segments
from decoupled_diloco.threads import Thread

logger = logging.getLogger(__name__)

SEGMENT_BYTES: Final = 32 << 20
"""Size at which a journal is rotated."""

_FOLDING_PAUSE_S: Final = 0.02
_OPEN_S: Final = 0.5

Observer = Callable[[str, Mapping[str, object]], None]
"""Called with the kind and fields of every event as it is written. Must not raise."""


class Journal:
    """Appends events to a file; without a path it writes nothing.

    The storage never interrupts training or merging. While it hangs, lines wait in a `Spool`. While
    that or the disk is full, lines are dropped, and the start and end of the gap are each logged
    once. A partial line left by a failed write or a crash is terminated before the next line.

    At `SEGMENT_BYTES`, the file is renamed to a segment and begins anew. A background thread then
    replaces the older segments by their summary. A link, a pipe or a device is never rotated.

    Args:
        path: the file, appended to over restarts.
        wall: wall clock, in seconds since the epoch; for display, never for decisions.
        observer: receives every event, even without a path.

    Attributes:
        observers: that one, and any that are added later.

    Raises:
        DilocoError: STORAGE_FAILED or DISK_FULL if the storage refuses at once to open it.
    """

    _refusal: DilocoError | None = None

    def __init__(
        self,
        path: Path | None,
        wall: Callable[[], float] = wall_clock,
        observer: Observer | None = None,
    ) -> None:
        self._path = path
        self._wall = wall
        self.observers = [] if observer is None else [observer]
        self._file: FileIO | None = None
        self._num_lost = 0
        self._torn = False
        self._rotate_at: int | None = None
        self._rotating = threading.Lock()
        self._spool = Spool(str(path))
        self._is_open = path is not None
        if path is not None:
            self._spool.submit(partial(self._open, path))
            self._spool.wait(_OPEN_S)
            if self._refusal is not None:
                self.close()
                raise self._refusal

    def _open(self, path: Path) -> None:
        try:
            with storage_errors(path, "opening"):
                make_private_folder(path.parent)
                self._torn = _is_torn(path)
                self._file = path.open("ab", buffering=0)
                if presence.is_file(path) and not path.is_symlink():
                    self._rotate_at = SEGMENT_BYTES
        except DilocoError as error:
            self._refusal = error

    def write(self, kind: str, **fields: object) -> None:
        """Appends one event."""
        for observer in self.observers:
            observer(kind, fields)
        if self._is_open:
            line = json.dumps({"kind": kind, "time": self._wall(), **fields}) + "\n"
            self._spool.submit(partial(self._append, line))

    def _append(self, line: str) -> None:
        if self._file is None:
            if self._is_open:
                logger.error("the journal is not written: %s", self._refusal)
            self._is_open = False
            return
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
        is_due = self._rotate_at is not None and self._file.tell() >= self._rotate_at
        if is_due and self._rotating.acquire(blocking=False):
            self._rotate(self._file)

    def _rotate(self, file: FileIO) -> None:
        """Begins a new file. The lock is held until the older segments are folded."""
        assert self._path is not None, "a file is open"
        try:
            with suppress(FileNotFoundError):  # It was removed, or an earlier rotation failed.
                move_to_segment(self._path)
            with self._path.open("ab", buffering=0) as new:
                os.dup2(new.fileno(), file.fileno(), inheritable=False)
        except OSError as error:
            logger.warning("cannot rotate %s, so it keeps growing: %s", self._path, error)
            self._rotate_at = file.tell() + SEGMENT_BYTES
            self._rotating.release()
            return
        self._rotate_at = SEGMENT_BYTES
        Thread(target=self._fold, args=(self._path,), name="journal", daemon=True).start()

    def _fold(self, path: Path) -> None:
        try:
            for _ in fold_old_segments(path):
                time.sleep(_FOLDING_PAUSE_S)  # Leaves the interpreter to training and merging.
        except OSError as error:
            logger.warning("old segments of %s stay until its next rotation: %s", path, error)
        finally:
            self._rotating.release()

    def close(self) -> None:
        """Closes the file, after the lines that wait. It does not wait for storage that hangs."""
        if self._is_open:
            self._is_open = False
            self._spool.close(self._close_file)

    def _close_file(self) -> None:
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
