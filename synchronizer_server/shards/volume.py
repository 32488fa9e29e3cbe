"""The directory in which a shard keeps its files."""

from __future__ import annotations

from collections.abc import Sequence
from io import BufferedIOBase
from pathlib import Path
from typing import Protocol

from decoupled_diloco.codecs import Payload
from synchronizer_server.store.files import (
    TEMPORARY_SUFFIX,
    WriterLock,
    make_directory,
    storage_errors,
    sync_path,
    write_atomic,
)
from synchronizer_server.store.paths import listing


class Volume(Protocol):
    """Files by name. Thread-safe. Methods raise DISK_FULL, STORAGE_FAILED or STORE_REMOVED."""

    def names(self) -> list[str]:
        """Returns the names of all files."""

    def open(self, name: str) -> BufferedIOBase:
        """Opens a file for reading, or raises ``OSError``."""

    def write(self, name: str, parts: Sequence[Payload]) -> None:
        """Writes or replaces a whole file, which then survives a power cut."""

    def remove(self, name: str) -> None:
        """Removes a file; a missing one is fine."""


class DiskVolume:
    """A `Volume` in a directory, which is created if it is missing.

    Raises:
        DilocoError: STORE_LOCKED if another process writes there; STORAGE_FAILED.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        make_directory(path)
        self._lock = WriterLock(path / "lock")
        for name in self.names():
            if name.startswith("shard") and name.endswith(TEMPORARY_SUFFIX):
                self.remove(name)

    def names(self) -> list[str]:
        """See `Volume`."""
        return [path.name for path in listing(self._path)]

    def open(self, name: str) -> BufferedIOBase:
        """See `Volume`."""
        return (self._path / name).open("rb")

    def write(self, name: str, parts: Sequence[Payload]) -> None:
        """See `Volume`."""
        self._lock.check(self._path / "lock")
        write_atomic(self._path / name, *parts, sync=True)
        sync_path(self._path)

    def remove(self, name: str) -> None:
        """See `Volume`."""
        with storage_errors(self._path / name):
            (self._path / name).unlink(missing_ok=True)

    def close(self) -> None:
        """Lets the next writer in."""
        self._lock.release()
