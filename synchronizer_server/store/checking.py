"""Verifies the checksums of stored files block by block, without loading a whole file."""

from __future__ import annotations

import contextlib
import os
from io import BufferedIOBase
from typing import Final

from decoupled_diloco.storage.fragment_files import LogEntry, checksum_of
from decoupled_diloco.storage.range_files import RangeFile, read_facts

_BLOCK_BYTES: Final = 1 << 20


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
