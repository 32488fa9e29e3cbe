"""Verifies the checksums of stored files block by block, without loading a whole file."""

from __future__ import annotations

import contextlib
import os
from io import BufferedIOBase
from typing import Final

from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of
from decoupled_diloco.storage.fragment_log import FragmentLog, Opener, UnusableFileError, reading
from decoupled_diloco.storage.range_files import RangeFile
from decoupled_diloco.storage.store_format import SHARDED_FORMAT, unseal

_BLOCK_BYTES: Final = 1 << 20


def check_log(log: FragmentLog, open_file: Opener) -> None:
    """Raises `UnusableFileError` for the first file that is damaged, missing or unreadable."""
    for file in log.files:
        try:
            with reading(open_file, file) as content:
                _forget_cached(content)
                if file.is_entry:
                    _check_entry(content, file.global_step)
                else:
                    _check_rest(content, log.checksum)
        except OSError as error:
            raise UnusableFileError(file, f"it cannot be read ({error.strerror})") from error


def check_range_file(file: RangeFile, content: BufferedIOBase) -> None:
    """Checks a file of a shard. Call it within `using`."""
    _forget_cached(content)
    if file.is_entry:
        _check_entry(content, file.position.global_step)
        return
    facts = unseal(content.readline(_BLOCK_BYTES), (SHARDED_FORMAT,))
    if facts["name"] != file.name:
        raise ValueError(f"it was written as {facts['name']}")
    _check_rest(content, facts["content_checksum"])


def holds(content: BufferedIOBase, *parts: bytes) -> bool:
    """Whether a file consists of exactly these parts."""
    _forget_cached(content)
    return all(content.read(len(part)) == part for part in parts) and not content.read(1)


def _check_entry(content: BufferedIOBase, global_step: int) -> None:
    entry = LogEntry.parse(content.readline(_BLOCK_BYTES), b"")
    if entry.result.global_step != global_step:
        raise ValueError("it belongs to another round")
    _check_rest(content, entry.checksum)


def _check_rest(content: BufferedIOBase, checksum: str) -> None:
    if checksum_of(iter(lambda: content.read(_BLOCK_BYTES), b""), like=checksum) != checksum:
        raise ValueError("its contents are not what was written (the checksum differs)")


def _forget_cached(content: BufferedIOBase) -> None:
    """Makes the next read reach the disk, since an intact copy in the page cache hides damage."""
    with contextlib.suppress(AttributeError, OSError):  # not every system or file supports it
        os.posix_fadvise(content.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
