"""Crash-safe file operations: atomic writes and the single writer's lock.

Those that take a `Location` also write to object storage, where every write is atomic and durable.
"""

import contextlib
import os
import secrets
import threading
from collections.abc import Callable, Iterable, Iterator
from io import BufferedIOBase
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import make_private_folder, storage_errors
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.fragment_files import BLOCK_BYTES, LogEntry, checksum_of
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.storage.range_files import RangeFile, read_facts
from decoupled_diloco.values.urls import Url
from synchronizer_server.store.volume import Pause, volume_of

TEMPORARY_SUFFIX: Final = ".tmp"

FileContents = dict[Path, tuple[bytes, ...]]
"""The parts of small files, by their paths."""

_BLOCK_BYTES: Final = 1 << 20


def write_atomic(
    path: Location, *parts: bytes | memoryview, sync: bool, pause: Pause | None = None
) -> None:
    """Writes a whole file under a temporary name, then renames it.

    With ``sync`` the contents are on the disk before the name is; the name is durable after
    `sync_path` of its directory. When writing fails the temporary file is removed. With ``pause``,
    a file that bypasses the page cache is written in small slices.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    write_blocks(path, parts, sync=sync, num_bytes=sum(map(len, parts)), pause=pause)


def write_durably(path: Location, *parts: bytes | memoryview) -> None:
    """Like `write_atomic`, and the file then survives a power cut."""
    write_atomic(path, *parts, sync=True)
    sync_path(path.parent)


def write_shared(path: Location, *parts: bytes | memoryview) -> None:
    """Like `write_durably`, for a file that several replicas may write at once."""
    write_blocks(path, parts, sync=True, num_bytes=sum(map(len, parts)), tag=secrets.token_hex(8))
    sync_path(path.parent)


def write_blocks(
    path: Location,
    parts: Iterable[bytes | memoryview],
    *,
    sync: bool,
    num_bytes: int = 0,
    pause: Pause | None = None,
    tag: str = "",
) -> None:
    """Like `write_atomic`, for parts that come one at a time. ``num_bytes`` is their sum.

    The ``tag`` becomes part of the temporary name.
    """
    if isinstance(path, Url):
        objects.write(path, parts)
        return
    with _temporary(path, num_bytes, tag) as temporary:
        volume_of(path).write(temporary, parts, sync=sync, num_bytes=num_bytes, pause=pause)
        temporary.replace(path)


@contextlib.contextmanager
def replacing(path: Path, content: bytes, *, sync: bool) -> Iterator[None]:
    """Like `write_atomic`, but renames the file only once the block has succeeded."""
    with _temporary(path, len(content)) as temporary:
        volume_of(path).write(temporary, [content], sync=sync, num_bytes=len(content))
        yield
        temporary.replace(path)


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
            volume_of(path).write(
                temporary, (bytes(header_bytes), body), sync=True, num_bytes=num_bytes
            )

    def fits(self, header: bytes | memoryview, body: bytes | memoryview) -> bool:
        """Whether it was drafted with this very body, and with room for exactly this header."""
        return len(header) == self._header_bytes and body is self._body

    def finish(self, header: bytes | memoryview) -> None:
        """Adds a header that `fits`. The effect equals `write_atomic` with ``sync``."""
        with _temporary(self._path, 0) as temporary:
            # Whole blocks, or the kernel would first read the rest of the last one.
            start = bytes(header) + self._body[: -len(header) % BLOCK_BYTES]
            volume_of(temporary).overwrite(temporary, start)
            temporary.replace(self._path)

    def discard(self) -> None:
        """Removes it, if the disk allows."""
        with contextlib.suppress(DilocoError), _temporary(self._path, 0) as temporary:
            temporary.unlink()


@contextlib.contextmanager
def _temporary(path: Path, num_bytes: int, tag: str = "") -> Iterator[Path]:
    """Provides a file's temporary name, and removes that file after an error."""
    temporary = path.with_name(path.name + tag + TEMPORARY_SUFFIX)
    with storage_errors(path, num_bytes=num_bytes):
        try:
            yield temporary
        except OSError, DilocoError:
            with contextlib.suppress(OSError):
                temporary.unlink(missing_ok=True)
            raise


def sync_path(path: Location) -> None:
    """Fsyncs a file or a directory.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    if isinstance(path, Path):
        with storage_errors(path):
            volume_of(path).sync(path)


def sync_all(paths: set[Path]) -> None:
    """Fsyncs files, then their directories."""
    for path in sorted(paths) + sorted({file.parent for file in paths}):
        sync_path(path)


def make_directory(path: Path) -> None:
    """Creates a private directory and its parents, durably; an existing one is fine.

    Raises:
        DilocoError: as ``storage_errors``.
    """
    with storage_errors(path):
        missing = [p for p in (path, *path.parents) if not presence.exists(p)]
        make_private_folder(path)
    # Even if it exists, because its creator may have crashed before the fsync.
    for directory in {path, *missing}:
        sync_path(directory.parent)


class WriterLock:
    """The lock of a store's only writer. The kernel releases it when that process dies.

    Args:
        path: the lock file; its directory exists.
        has_rounds: whether the directory still holds rounds, unlike a store that was emptied.

    Raises:
        DilocoError: ``STORE_LOCKED`` when another writer holds it, ``STORAGE_FAILED``.
    """

    def __init__(self, path: Path, has_rounds: Callable[[], bool]) -> None:
        self._path = path
        self._volume = volume_of(path)
        self._checking = threading.Lock()
        with storage_errors(path):
            self._lock = self._volume.lock(path, has_rounds)

    def check(self, *others: Path) -> None:
        """Checks that the lock file has not been replaced, and that other files still exist.

        Raises:
            DilocoError: ``STORE_REMOVED``; ``STORAGE_FAILED`` where that cannot be told.
        """
        path = self._path
        gone = FileNotFoundError, FileExistsError, NotADirectoryError
        with self._checking, storage_errors(path), contextlib.suppress(*gone):
            if self._lock.is_held() and all(map(self._volume.exists, others)):
                return
        raise DilocoError(
            Reason.STORE_REMOVED,
            f"{path.parent} was removed or replaced while it was in use; put it back, or restart "
            "this synchronizer with an empty store, which an in-sync peer will fill",
            path=path.parent,
        )

    def release(self) -> None:
        """Releases the lock. Calling it again does nothing."""
        self._lock.release()


# Verifies the checksums of stored files block by block, without loading a whole file.


def check_range_file(file: RangeFile, content: BufferedIOBase) -> None:
    """Checks a checkpoint or a log entry. Call it within `using`."""
    _forget_cached(content)
    if file.is_entry:
        entry = LogEntry.parse(content.readline(_BLOCK_BYTES), b"")
        if entry.result.global_step != file.position.global_step:
            raise ValueError("it belongs to another round")
        checksum = entry.checksum
    else:
        _, checksum = read_facts(file, content)
    if checksum_of(iter(lambda: content.read(_BLOCK_BYTES), b"")) != checksum:
        raise ValueError("its contents are not what was written (the checksum differs)")


def holds(content: BufferedIOBase, *parts: bytes) -> bool:
    """Whether a file consists of exactly these parts."""
    _forget_cached(content)
    return all(content.read(len(part)) == part for part in parts) and not content.read(1)


def _forget_cached(content: BufferedIOBase) -> None:
    """Makes the next read reach the disk, since an intact copy in the page cache hides damage."""
    with contextlib.suppress(AttributeError, OSError):  # not every system or file supports it
        os.posix_fadvise(content.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
