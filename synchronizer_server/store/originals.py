"""Keeps the contents of a store's small files in memory, so that they can be repaired."""

from __future__ import annotations

import contextlib
from functools import partial
from pathlib import Path

from synchronizer_server.store.checking import holds
from synchronizer_server.store.files import FileContents, WriterLock, read_if_exists, write_durably
from synchronizer_server.store.scrubbing import Check, Damage


class Originals(FileContents):
    """The parts of each file, as it was last written or read under a store's lock."""

    def __init__(self, lock: WriterLock) -> None:
        self._lock = lock

    def read(self, path: Path) -> bytes | None:
        """Returns and remembers a file's contents; None without it. Raises STORAGE_FAILED."""
        if data := read_if_exists(path):
            self[path] = (data,)
        return data

    def write(self, path: Path, *parts: bytes) -> None:
        """Replaces a file durably. Raises DISK_FULL, STORAGE_FAILED or STORE_REMOVED."""
        self._lock.check()
        write_durably(path, *parts)
        self[path] = parts

    def checks(self) -> list[Check]:
        """Returns the checks of all files, for a `Scrubber`."""
        return [partial(self._check, path) for path in self]

    def _check(self, path: Path) -> Damage | None:
        with contextlib.suppress(OSError), path.open("rb") as content:
            if holds(content, *self.get(path, ())):
                return None
        return Damage(f"{path} is damaged or missing", partial(self._repair, path))

    def _repair(self, path: Path) -> bool:
        # The file may have been replaced or removed on purpose while it was checked.
        if path not in self or self._check(path) is None:
            return False
        self.write(path, *self[path])
        return True
