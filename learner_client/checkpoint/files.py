"""Writes and hashes large files slice by slice."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

from learner_client.core.progress import note_progress

_READ_BYTES = 1 << 20
_UNSYNCED_BYTES = 256 << 20


def write_slices(path: Path, slices: Iterable[memoryview]) -> None:
    """Writes a file and notes progress after each slice.

    It syncs as it goes, since one long sync at the end would look like a hanging disk.
    """
    with path.open("wb") as file:
        num_unsynced = 0
        for view in slices:
            num_unsynced += file.write(view)
            if num_unsynced >= _UNSYNCED_BYTES:
                os.fsync(file.fileno())
                num_unsynced = 0
            note_progress()


def sha256_of(path: Path) -> str:
    """Returns the SHA-256 of a file's bytes, in hexadecimal."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(_READ_BYTES):
            digest.update(chunk)
    return digest.hexdigest()
