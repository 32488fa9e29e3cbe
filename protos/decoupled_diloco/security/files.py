"""A value made of files, made anew once one of them has changed."""

from __future__ import annotations

import logging
import math
import os
import stat
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Generic, TypeVar

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.telemetry.logs import ChangeLogger

T = TypeVar("T")

logger = logging.getLogger(__name__)

_MAX_BYTES: Final = 1 << 20

_TICK_S: Final = 2.5
"""Longer than the coarsest time that a file system notes for a change, seconds."""

_clock = time.monotonic


class WatchedFiles(Generic[T]):
    """What files hold now. May be used from several threads.

    Files that are being replaced one after the other make no sense for a moment: until they do
    again, what they held before counts.

    Args:
        paths: the files.
        make: makes the value of their contents; raises UsageError where they make no sense.

    Raises:
        UsageError: CONFIG_INVALID where a file cannot be read; and what ``make`` raises.
    """

    def __init__(self, paths: Sequence[Path], make: Callable[[Sequence[bytes]], T]) -> None:
        self._paths = paths
        self._make = make
        self._lock = threading.Lock()
        self._says = ChangeLogger(logger)
        self._stamp = self._look()
        self._again_at = _clock() + _TICK_S
        self._contents = self._read()
        self._value = make(self._contents)
        self._wrong: UsageError | None = None

    def current(self) -> T:
        """Returns the value; the same object for as long as the files stay as they are."""
        with self._lock:
            try:
                self._refresh()
                self._says.forget("files")
            except UsageError as error:
                self._says.log(
                    "files", str(error.reason),
                    f"{error.message}; what was read before is used on",
                    level=logging.WARNING,
                )  # fmt: skip
            return self._value

    def _refresh(self) -> None:
        """Reads again what has changed, and whatever was read too soon after it was written.

        Raises:
            UsageError: what is wrong with the files; every time, while they stay as they are.
        """
        stamp, now = self._look(), _clock()
        if stamp == self._stamp and now < self._again_at:
            if self._wrong is not None:
                raise self._wrong
            return
        # A second change within the tick of a clock leaves no trace: so there is another look.
        self._again_at = math.inf if stamp == self._stamp else now + _TICK_S
        self._stamp, self._wrong = stamp, None
        try:
            contents = self._read()
            if contents != self._contents:
                self._value = self._make(contents)
                self._contents = contents
                logger.info("read again: %s", ", ".join(map(str, self._paths)))
        except UsageError as error:
            self._wrong, self._again_at = error, now + _TICK_S
            raise

    def _look(self) -> tuple[tuple[int, ...], ...]:
        try:
            found = [path.stat() for path in self._paths]
        except OSError as error:
            raise _unreadable(error) from error
        return tuple((x.st_dev, x.st_ino, x.st_mtime_ns, x.st_ctime_ns, x.st_size) for x in found)

    def _read(self) -> list[bytes]:
        return [_content(path) for path in self._paths]


def _content(path: Path) -> bytes:
    """Content of a file; never waits for a writer, as a pipe does.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    try:
        with open(path, "rb", opener=_open_at_once) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise UsageError(Reason.CONFIG_INVALID, f"{path} is no file; give one")
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise _unreadable(error, path) from error
    if len(content) > _MAX_BYTES:
        raise UsageError(Reason.CONFIG_INVALID, f"{path} holds more than {_MAX_BYTES} bytes")
    return content


def _open_at_once(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK)


def _unreadable(error: OSError, path: Path | None = None) -> UsageError:
    return UsageError(
        Reason.CONFIG_INVALID,
        f"{path or error.filename} cannot be read: {error.strerror}; give a file that this process "
        "may read",
    )
