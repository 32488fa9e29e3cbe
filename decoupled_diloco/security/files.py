"""A value built from files and rebuilt when one of them changes."""

import codecs
import logging
import math
import os
import stat
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import UsageError, invalid
from decoupled_diloco.spool import Spool
from decoupled_diloco.telemetry.logs import ChangeLogger

logger = logging.getLogger(__name__)

_MAX_BYTES: Final = 1 << 20

_TICK_S: Final = 2.5
"""Longer than the coarsest timestamp resolution of any file system, in seconds."""

_clock = time.monotonic


class WatchedFiles[T]:
    """The current value of a set of files. Thread-safe.

    Files that are replaced one by one are briefly inconsistent. The previous value stays in use
    until they are valid again, and also while their storage hangs.

    Args:
        paths: the files.
        make: builds the value from their contents; raises UsageError if they are invalid.
        are_optional: whether a missing file counts as empty.

    Raises:
        UsageError: CONFIG_INVALID where a file cannot be read; and what ``make`` raises.
    """

    def __init__(
        self,
        paths: Sequence[Path],
        make: Callable[[Sequence[bytes]], T],
        *,
        are_optional: bool = False,
    ) -> None:
        self._paths = paths
        self._are_optional = are_optional
        self._make = make
        self._lock = threading.Lock()
        self._spool = Spool(", ".join(map(str, paths)))
        self._log = ChangeLogger(logger)
        self._stamp = self._stat_files()
        self._again_at = _clock() + _TICK_S
        self._contents = self._read()
        self._value = make(self._contents)

    def current(self) -> T:
        """Returns the value; the same object until the files change."""
        with self._lock:
            if self._paths and not self._spool.is_busy:
                self._spool.submit(self._refresh)
            return self._value

    def _refresh(self) -> None:
        """Reloads files that have changed, were invalid, or were read too soon after a write."""
        now = _clock()
        try:
            stamp = self._stat_files()
            if stamp == self._stamp and now < self._again_at:
                return
            # A second write within one timestamp tick is invisible to stat, so read again later.
            self._again_at = math.inf if stamp == self._stamp else now + _TICK_S
            self._stamp = stamp
            if (contents := self._read()) != self._contents:
                self._value = self._make(contents)
                self._contents = contents
                logger.info("reloaded %s", ", ".join(map(str, self._paths)))
        except UsageError as error:
            self._again_at = min(self._again_at, now + _TICK_S)
            detail = f"{error.message}; keeping the previous contents"
            self._log.log("files", str(error.reason), detail, level=logging.WARNING)
        else:
            self._log.forget("files")

    def _stat_files(self) -> tuple[tuple[int, ...], ...]:
        try:
            found = [path.stat() for path in self._paths if not self._is_absent(path)]
        except OSError as error:
            raise _unreadable(error) from error
        return tuple((x.st_dev, x.st_ino, x.st_mtime_ns, x.st_ctime_ns, x.st_size) for x in found)

    def _read(self) -> list[bytes]:
        return [b"" if self._is_absent(path) else _content(path) for path in self._paths]

    def _is_absent(self, path: Path) -> bool:
        return self._are_optional and not os.path.lexists(path)


def _content(path: Path) -> bytes:
    """Reads a regular text file as UTF-8, without blocking if the path is a pipe.

    Raises:
        UsageError: CONFIG_INVALID.
    """
    try:
        with open(path, "rb", opener=lambda x, flags: os.open(x, flags | os.O_NONBLOCK)) as file:
            if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
                raise invalid(f"{path} is not a regular file")
            content = file.read(_MAX_BYTES + 1)
    except OSError as error:
        raise _unreadable(error, path) from error
    if len(content) > _MAX_BYTES:
        raise invalid(f"{path} holds more than {_MAX_BYTES} bytes")
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        raise invalid(f"{path} is in UTF-16; save it as UTF-8")
    return content.removeprefix(codecs.BOM_UTF8)


def _unreadable(error: OSError, path: Path | None = None) -> UsageError:
    return invalid(
        f"{path or error.filename} cannot be read: {error.strerror}; give a file that this process "
        "may read"
    )
