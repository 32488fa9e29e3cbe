"""The file system under a store or a shard.

Both reach their files only through the methods of `Path` and through the path's `Volume`, never
through ``os``. The fault simulation can therefore run them unchanged on paths in memory.
"""

import contextlib
import errno
import fcntl
import os
import shutil
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final, Protocol

import numpy as np

from decoupled_diloco import machine, memory, presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import fsync_path
from decoupled_diloco.storage.fragment_files import BLOCK_BYTES, MIN_DIRECT_BYTES

_DIRECT_BUFFER_BYTES: Final = 1 << 22
_SLICE_BYTES: Final = 1 << 20

Pause = Callable[[float], None]
"""Called between the slices of a write, with the seconds that the last one took."""


class Lock(Protocol):
    """An exclusive lock on a file, which ends with its process."""

    def is_held(self) -> bool:
        """Whether the path still names the locked file. Raises ``OSError``."""

    def release(self) -> None:
        """Releases the lock. Calling it again does nothing."""


class Volume:
    """The operations that `Path` lacks, on the machine's own disks. They raise ``OSError``.

    A file's contents survive a power cut once the file is synced, and its name or its removal once
    its directory is.
    """

    def write(
        self,
        path: Path,
        parts: Iterable[bytes | memoryview],
        *,
        sync: bool,
        num_bytes: int,
        pause: Pause | None = None,
    ) -> None:
        """Creates or truncates a file and writes it. A large synced one bypasses the page cache."""
        with path.open("wb") as file:
            if sync and num_bytes >= MIN_DIRECT_BYTES and _bypass_cache(file.fileno()):
                _write_direct(file.fileno(), parts, pause)
            else:
                file.writelines(parts)
                file.flush()
            if sync:
                os.fsync(file.fileno())

    def overwrite(self, path: Path, start: bytes) -> None:
        """Replaces the first bytes of a file, and syncs it."""
        with path.open("r+b") as file:
            file.write(start)
            file.flush()
            os.fsync(file.fileno())

    def sync(self, path: Path) -> None:
        """Syncs a file or a directory."""
        fsync_path(path)

    def exists(self, path: Path) -> bool:
        """Like `presence.exists`, but faster for a path that does exist."""
        return os.access(path, os.F_OK) or presence.exists(path)

    def free_bytes(self, path: Path) -> int | None:
        """See `machine.free_disk`."""
        return machine.free_disk(path)

    def remove_tree(self, path: Path) -> None:
        """Removes a directory with all its contents."""
        shutil.rmtree(path)

    def lock(self, path: Path, has_rounds: Callable[[], bool]) -> Lock:
        """Locks a file, as `WriterLock` describes. Raises DilocoError ``STORE_LOCKED`` too."""
        return _FileLock(path, has_rounds)


_LOCAL: Final = Volume()


def volume_of(path: Path) -> Volume:
    """Returns a path's volume: the local disk, unless the path has its own ``volume``."""
    return getattr(path, "volume", _LOCAL)


def store_locked(path: Path, holder: str) -> DilocoError:
    """Returns the error for a lock file that another process holds."""
    return DilocoError(
        Reason.STORE_LOCKED,
        f"{path.parent} is in use by another synchronizer (process {holder}); "
        "stop that one, or give this one a store of its own",
        path=path.parent,
        holder=holder,
    )


def _bypass_cache(descriptor: int) -> bool:
    """Switches a file to direct I/O, and returns whether its file system supports that.

    A file that is synced at once and seldom read gains nothing from the page cache, and filling
    fresh cache pages costs as much CPU time as merging does.
    """
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
    except AttributeError, OSError:
        return False
    return True


def _write_direct(
    descriptor: int, parts: Iterable[bytes | memoryview], pause: Pause | None
) -> None:
    """Writes whole blocks. Bytes that are not aligned for direct I/O pass through a buffer."""
    buffer = memory.empty(_DIRECT_BUFFER_BYTES, np.uint8)
    filled = total = 0
    for part in parts:
        rest = np.frombuffer(part, dtype=np.uint8)
        total += len(rest)
        if len(rest) >= MIN_DIRECT_BYTES and not (filled | rest.ctypes.data) % BLOCK_BYTES:
            count = len(rest) - len(rest) % BLOCK_BYTES
            _write_all(descriptor, buffer.data[:filled], pause)
            _write_all(descriptor, rest[:count].data, pause)
            filled = 0
            rest = rest[count:]
        while len(rest):
            count = min(len(rest), len(buffer) - filled)
            buffer[filled : filled + count], rest = rest[:count], rest[count:]
            filled = (filled + count) % len(buffer)
            if not filled:
                _write_all(descriptor, buffer.data, pause)
    padded = filled + -filled % BLOCK_BYTES
    buffer[filled:padded] = 0
    _write_all(descriptor, buffer.data[:padded], pause)
    os.ftruncate(descriptor, total)


def _write_all(descriptor: int, data: memoryview, pause: Pause | None) -> None:
    while data:
        began = time.monotonic()
        try:
            data = data[os.write(descriptor, data[:_SLICE_BYTES] if pause else data) :]
        except OSError as error:
            is_invalid = error.errno == errno.EINVAL
            if not (is_invalid and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT):
                raise
            fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)  # this device needs another alignment
        if pause:
            pause(time.monotonic() - began)


class _FileLock:
    """A `Lock` by ``flock``. The file holds the id of the process."""

    def __init__(self, path: Path, has_rounds: Callable[[], bool]) -> None:
        self._path = path
        self._has_rounds = has_rounds
        self._directory = path.parent.stat()
        self._descriptor: int | None = self._open(os.O_CREAT)

    def is_held(self) -> bool:
        """See `Lock`. Recreates the lock file if a cleanup job has deleted it for its age."""
        assert self._descriptor is not None, "it was not released"
        with contextlib.suppress(FileNotFoundError):
            return os.path.samestat(os.stat(self._path), os.fstat(self._descriptor))
        if not (os.path.samestat(self._path.parent.stat(), self._directory) and self._has_rounds()):
            return False
        descriptor = self._open(os.O_CREAT | os.O_EXCL)  # Another writer may come first.
        os.close(self._descriptor)
        self._descriptor = descriptor
        return True

    def release(self) -> None:
        """See `Lock`."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _open(self, flags: int) -> int:
        descriptor = os.open(self._path, os.O_RDWR | os.O_CLOEXEC | flags, 0o644)
        try:
            self._take(descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _take(self, descriptor: int) -> None:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
            raise store_locked(self._path, holder) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode("ascii"), 0)
