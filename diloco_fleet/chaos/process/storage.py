"""Damages a file of a store, and makes a folder of snapshots hang. Neither needs privileges."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from decoupled_diloco.storage.files import storage_errors, write_atomically
from decoupled_diloco.storage.snapshots import MANIFEST
from decoupled_diloco.storage.store_format import RUN_FILE


def damage(store: Path) -> None:
    """Flips a bit in the newest checkpoint, or in the run's description if shards hold those.

    Raises:
        DilocoError: STORAGE_FAILED, DISK_FULL.
    """
    written_at = {store / RUN_FILE: 0.0}
    for path in (*store.glob("group-*/*/*.safetensors"), *store.glob("*.checkpoint")):
        with suppress(FileNotFoundError):  # The store removes old ones.
            written_at[path] = path.stat().st_mtime
    victim = max(written_at, key=written_at.__getitem__)

    def write(copy: Path) -> None:
        shutil.copyfile(victim, copy)
        with copy.open("r+b") as file:
            middle = copy.stat().st_size // 2
            (byte,) = os.pread(file.fileno(), 1, middle)
            os.pwrite(file.fileno(), bytes([byte ^ 1]), middle)

    # A copy takes its place, so that the snapshots which link to the file stay intact.
    write_atomically(victim, write)


def hang(snapshots: Path) -> None:
    """Makes every listing of the snapshots wait in the kernel, on a pipe in place of a manifest.

    Raises:
        DilocoError: STORAGE_FAILED.
    """
    pipe = _pipe_in(snapshots)
    with storage_errors(pipe, "creating"), suppress(FileExistsError):
        pipe.parent.mkdir(parents=True, exist_ok=True)
        os.mkfifo(pipe)


def end_hang(snapshots: Path) -> None:
    """Ends `hang`. The waiting readers see an empty manifest, which they skip."""
    pipe = _pipe_in(snapshots)
    with storage_errors(pipe, "removing"), suppress(FileNotFoundError):
        # While a writer holds the pipe, no reader can begin to wait for the next one.
        descriptor = os.open(pipe, os.O_RDWR)
        try:
            shutil.rmtree(pipe.parent)
        finally:
            os.close(descriptor)


def _pipe_in(snapshots: Path) -> Path:
    return snapshots / "0.0" / MANIFEST  # No run has a term 0.
