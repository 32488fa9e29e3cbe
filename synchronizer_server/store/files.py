"""Crash-safe file operations: atomic writes, error translation and the single writer's lock."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco import memory, open_files
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage import presence
from decoupled_diloco.storage.files import NO_ROOM, fsync_path
from decoupled_diloco.storage.fragment_files import BLOCK_BYTES, MIN_DIRECT_BYTES

TEMPORARY_SUFFIX: Final = ".tmp"
_DIRECT_BUFFER_BYTES: Final = 1 << 22
_SLICE_BYTES: Final = 1 << 20

Originals = dict[Path, tuple[bytes, ...]]
"""The parts of small files, as they were last written or read, from which they can be repaired."""

Pause = Callable[[float], None]
"""Called between the slices of a write, with the seconds that the last one took."""


@contextlib.contextmanager
def storage_errors(path: Path, *, num_bytes: int = 0) -> Iterator[None]:
    """Converts an ``OSError`` in the block to a ``DilocoError``.

    Args:
        path: the file or directory, for the message.
        num_bytes: size of the attempted write.

    Raises:
        DilocoError: ``DISK_FULL`` when there is no room, a quota or a limit on file sizes is
            reached; else ``STORAGE_FAILED``.
    """
    try:
        yield
    except OSError as error:
        why = error.strerror or str(error)
        if error.errno in NO_ROOM:
            needed = f" for {num_bytes} bytes" if num_bytes else ""
            raise DilocoError(
                Reason.DISK_FULL,
                f"no room{needed} at {path} ({why}); free some space, or raise the quota, on that "
                "file system",
                path=path,
                needed_bytes=num_bytes,
            ) from error
        remedy = (
            open_files.remedy_for(error)
            or "check that the path is a writable directory on a healthy disk"
        )
        raise DilocoError(Reason.STORAGE_FAILED, f"{path}: {why}; {remedy}", path=path) from error


def write_atomic(
    path: Path, *parts: bytes | memoryview, sync: bool, pause: Pause | None = None
) -> None:
    """Writes a whole file under a temporary name, then renames it.

    With ``sync`` the contents are on the disk before the name is; the name is durable after
    `sync_path` of its directory. When writing fails the temporary file is removed. With ``pause``,
    a file that bypasses the page cache is written in small slices.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    write_blocks(path, parts, sync=sync, num_bytes=sum(map(len, parts)), pause=pause)


def write_durably(path: Path, *parts: bytes | memoryview) -> None:
    """Like `write_atomic`, and the file then survives a power cut."""
    write_atomic(path, *parts, sync=True)
    sync_path(path.parent)


def write_blocks(
    path: Path,
    parts: Iterable[bytes | memoryview],
    *,
    sync: bool,
    num_bytes: int = 0,
    pause: Pause | None = None,
) -> None:
    """Like `write_atomic`, for parts that come one at a time. ``num_bytes`` is their sum."""
    with _temporary(path, num_bytes) as temporary:
        _write_file(temporary, parts, sync=sync, num_bytes=num_bytes, pause=pause)
        os.replace(temporary, path)


@contextlib.contextmanager
def replacing(path: Path, content: bytes, *, sync: bool) -> Iterator[None]:
    """Like `write_atomic`, but renames the file only once the block has succeeded."""
    with _temporary(path, len(content)) as temporary:
        _write_file(temporary, [content], sync=sync, num_bytes=len(content))
        yield
        os.replace(temporary, path)


class Draft:
    """A file whose body is fsynced before its header is known.

    It has a temporary name until `finish`. A method that fails removes it.

    Args:
        path: the final name.
        header_bytes: size of the header.
        body: the rest of the file.

    Raises:
        DilocoError: as ``storage_errors``.
    """

    def __init__(self, path: Path, header_bytes: int, body: bytes | memoryview) -> None:
        self._path = path
        self._header_bytes = header_bytes
        self._body = body
        num_bytes = header_bytes + len(body)
        with _temporary(path, num_bytes) as temporary:
            _write_file(temporary, (bytes(header_bytes), body), sync=True, num_bytes=num_bytes)

    def fits(self, header: bytes | memoryview, body: bytes | memoryview) -> bool:
        """Whether it was drafted with this very body, and with room for exactly this header."""
        return len(header) == self._header_bytes and body is self._body

    def finish(self, header: bytes | memoryview) -> None:
        """Adds a header that `fits`. The result is that of `write_atomic` with ``sync``."""
        with _temporary(self._path, 0) as temporary:
            with temporary.open("r+b") as file:
                # Whole blocks, or the kernel would first read the rest of the last one.
                file.write(bytes(header) + self._body[: -len(header) % BLOCK_BYTES])
                file.flush()
                os.fsync(file.fileno())
            os.replace(temporary, self._path)

    def discard(self) -> None:
        """Removes it, if the disk allows."""
        with contextlib.suppress(DilocoError), _temporary(self._path, 0) as temporary:
            temporary.unlink()


@contextlib.contextmanager
def _temporary(path: Path, num_bytes: int) -> Iterator[Path]:
    """Provides a file's temporary name, and removes that file after an error."""
    temporary = path.with_name(path.name + TEMPORARY_SUFFIX)
    with storage_errors(path, num_bytes=num_bytes):
        try:
            yield temporary
        except (OSError, DilocoError):
            with contextlib.suppress(OSError):
                temporary.unlink(missing_ok=True)
            raise


def _write_file(
    path: Path,
    parts: Iterable[bytes | memoryview],
    *,
    sync: bool,
    num_bytes: int,
    pause: Pause | None = None,
) -> None:
    with path.open("wb") as file:
        if sync and num_bytes >= MIN_DIRECT_BYTES and _bypass_cache(file.fileno()):
            _write_direct(file.fileno(), parts, pause)
        else:
            file.writelines(parts)
            file.flush()
        if sync:
            os.fsync(file.fileno())


def _bypass_cache(descriptor: int) -> bool:
    """Switches a file to direct I/O, and returns whether its file system supports that.

    A file that is synced at once and seldom read gains nothing from the page cache, and filling
    fresh cache pages costs as much CPU time as merging does.
    """
    try:
        fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)
    except (AttributeError, OSError):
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
            if (
                error.errno != errno.EINVAL
                or not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_DIRECT
            ):
                raise
            fcntl.fcntl(descriptor, fcntl.F_SETFL, 0)  # this device needs another alignment
        if pause:
            pause(time.monotonic() - began)


def sync_path(path: Path) -> None:
    """Fsyncs a file or a directory.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    with storage_errors(path):
        fsync_path(path)


def sync_all(paths: set[Path]) -> None:
    """Fsyncs files, then their directories."""
    for path in sorted(paths):
        sync_path(path)
    for directory in sorted({path.parent for path in paths}):
        sync_path(directory)


def make_directory(path: Path) -> None:
    """Creates a directory and its parents, durably; an existing one is fine.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    with storage_errors(path):
        missing = [p for p in (path, *path.parents) if not presence.exists(p)]
        path.mkdir(parents=True, exist_ok=True)
    # Even if it exists, because its creator may have crashed before the fsync.
    for directory in {path, *missing}:
        sync_path(directory.parent)


def read_if_exists(path: Path) -> bytes | None:
    """Returns the contents, or None when there is no such file.

    Raises:
        DilocoError: ``STORAGE_FAILED``.
    """
    with storage_errors(path):
        try:
            return path.read_bytes()
        except FileNotFoundError:
            return None


class WriterLock:
    """The lock of a store's only writer. The kernel releases it when that process dies.

    Args:
        path: the lock file; its directory exists.
        has_rounds: whether the directory still holds rounds, unlike a store that was emptied.

    Raises:
        DilocoError: ``STORE_LOCKED`` when another writer holds it, ``STORAGE_FAILED``.
    """

    def __init__(self, path: Path, has_rounds: Callable[[], bool]) -> None:
        self._has_rounds = has_rounds
        self._checking = threading.Lock()
        with storage_errors(path):
            self._directory = path.parent.stat()
            self._descriptor: int | None = self._open(path, os.O_CREAT)

    def _open(self, path: Path, flags: int) -> int:
        descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | flags, 0o644)
        try:
            self._take(path, descriptor)
        except BaseException:
            os.close(descriptor)
            raise
        return descriptor

    def _holds(self, path: Path) -> bool:
        """Whether the file is this lock. One that a cleaner has purged for its age is made anew."""
        assert self._descriptor is not None, "it was not released"
        with contextlib.suppress(FileNotFoundError):
            return os.path.samestat(os.stat(path), os.fstat(self._descriptor))
        if not (os.path.samestat(path.parent.stat(), self._directory) and self._has_rounds()):
            return False
        descriptor = self._open(path, os.O_CREAT | os.O_EXCL)  # Another writer may come first.
        os.close(self._descriptor)
        self._descriptor = descriptor
        return True

    @staticmethod
    def _take(path: Path, descriptor: int) -> None:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip() or "unknown"
            raise DilocoError(
                Reason.STORE_LOCKED,
                f"{path.parent} is in use by another synchronizer (process {holder}); "
                "stop that one, or give this one a store of its own",
                path=path.parent,
                holder=holder,
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode("ascii"), 0)

    def check(self, path: Path, *others: Path) -> None:
        """Checks that the lock file has not been replaced, and that other files still exist.

        Args:
            path: the lock file.
            others: further paths that must exist.

        Raises:
            DilocoError: ``STORE_REMOVED``; ``STORAGE_FAILED`` where that cannot be told.
        """
        with self._checking, storage_errors(path):
            try:
                # `access` is the faster test, and `exists` raises for a failing disk.
                if self._holds(path) and all(
                    os.access(x, os.F_OK) or presence.exists(x) for x in others
                ):
                    return
            except (FileNotFoundError, FileExistsError, NotADirectoryError):
                pass
        raise DilocoError(
            Reason.STORE_REMOVED,
            f"{path.parent} was removed or replaced while it was in use; put it back, or restart "
            "this synchronizer with an empty store, which an in-sync peer will fill",
            path=path.parent,
        )

    def release(self) -> None:
        """Releases the lock. Calling it again does nothing."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
