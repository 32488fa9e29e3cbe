"""The directory in which a shard keeps its files."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from io import BufferedIOBase
from pathlib import Path

from decoupled_diloco.codecs import Payload
from decoupled_diloco.storage import presence
from decoupled_diloco.storage.range_files import RangeFile
from synchronizer_server.store.files import (
    TEMPORARY_SUFFIX,
    WriterLock,
    make_directory,
    storage_errors,
    sync_all,
    sync_path,
    write_atomic,
    write_durably,
)
from synchronizer_server.store.paths import listing


class ShardFolder:
    """The files in a directory on any `Volume`, which is created if it is missing. Thread-safe.

    Methods raise DISK_FULL, STORAGE_FAILED or STORE_REMOVED.

    Raises:
        DilocoError: STORE_LOCKED if another process writes there; STORAGE_FAILED.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        make_directory(path)
        self._lock = WriterLock(path / "lock", lambda: any(map(RangeFile.parse, self.names())))
        self._syncing = threading.Lock()
        # An earlier process may have left its log entries unsynced, and the name of its last file.
        sync_path(path)
        files = filter(None, map(RangeFile.parse, self.names()))
        self._unsynced = {path / file.name for file in files if file.is_entry}
        for name in self.names():
            if name.startswith("shard") and name.endswith(TEMPORARY_SUFFIX):
                self.remove(name)

    def names(self) -> list[str]:
        """Returns the names of all files."""
        return [path.name for path in listing(self._path)]

    def open(self, name: str) -> BufferedIOBase:
        """Opens a file for reading, or raises ``OSError``."""
        return (self._path / name).open("rb")

    def write(self, name: str, parts: Sequence[Payload]) -> None:
        """Writes or replaces a whole file, which then survives a power cut."""
        self._lock.check()
        write_durably(self._path / name, *parts)

    def write_unsynced(self, name: str, parts: Sequence[Payload]) -> None:
        """Like `write`, but a power cut before the next `sync` may remove or damage the file."""
        self._lock.check()
        write_atomic(self._path / name, *parts, sync=False)
        with self._syncing:
            self._unsynced.add(self._path / name)

    def sync(self) -> None:
        """Makes all files survive a power cut."""
        with self._syncing:
            sync_all({path for path in self._unsynced if presence.exists(path)})
            self._unsynced.clear()

    def remove(self, name: str) -> None:
        """Removes a file; a missing one is fine."""
        with self._syncing:
            self._unsynced.discard(self._path / name)
        with storage_errors(self._path / name):
            (self._path / name).unlink(missing_ok=True)

    def close(self) -> None:
        """Lets the next writer in."""
        self._lock.release()
