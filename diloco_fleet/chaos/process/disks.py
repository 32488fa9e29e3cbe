"""Faults of local storage: a full disk, a damaged file, and a folder of snapshots that hangs.

Only the full disk needs privileges. It is a small tmpfs in a private mount namespace, so it
disappears when this process and its children exit.
"""

import os
import shutil
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors, write_atomically
from decoupled_diloco.storage.snapshots import MANIFEST
from decoupled_diloco.storage.store_format import LOG_FOLDER, RUN_FILE

DISK_BYTES: Final = 256 << 20
"""Capacity of each disk. A larger store does not fit even without a fault."""

_FILLER: Final = ".filler"
_AGAIN_S: Final = 0.1


def no_disk_because() -> str:
    """Returns why this process cannot mount a disk; empty if it can."""
    if shutil.which("unshare") is None or shutil.which("mount") is None:
        return "it needs the programs unshare and mount"
    done = subprocess.run(
        ["unshare", "--mount", "mount", "-t", "tmpfs", "tmpfs", os.sep + "tmp"],
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode == 0:
        return ""
    return f"mounting a tmpfs is not permitted here ({done.stderr.strip()}); it needs root"


class Disks:
    """Small disks in a private mount namespace. Mount them before starting any thread."""

    def __init__(self) -> None:
        self._folders: list[Path] = []
        self._copied: set[Path] = set()
        """Folders that are unmounted and completely copied."""

    def mount(self, folder: Path) -> None:
        """Mounts a disk at a folder.

        Raises:
            DilocoError: STORAGE_FAILED.
        """
        if not self._folders:
            with storage_errors(folder, "mounting a temporary disk at"):
                os.unshare(os.CLONE_NEWNS)
            _run(folder, "mount", "--make-rprivate", os.sep)
        folder.mkdir(parents=True, exist_ok=True)
        _run(folder, "mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(folder))
        self._folders.append(folder)

    def keep(self) -> None:
        """Unmounts every disk and copies its content into the underlying folder.

        A disk that fails is kept for another call, and the others are still processed.

        Raises:
            DilocoError: STORAGE_FAILED for the first failure.
        """
        failures = []
        for folder in tuple(self._folders):
            try:
                self._keep(folder)
                self._folders.remove(folder)
            except DilocoError as error:
                failures.append(error.message)
            except OSError as error:
                failures.append(f"cannot save the content of a temporary disk: {error}")
        if failures:
            raise DilocoError(Reason.STORAGE_FAILED, failures[0])

    def _keep(self, folder: Path) -> None:
        copy = folder.with_name(f"{folder.name}.copy")
        if folder not in self._copied:
            # An earlier copy may be incomplete.
            if presence.exists(copy):
                shutil.rmtree(copy)
            shutil.copytree(folder, copy)
            _run(folder, "umount", "--lazy", str(folder))
            self._copied.add(folder)
        if presence.exists(copy):
            if presence.exists(folder):
                shutil.rmtree(folder)
            copy.replace(folder)
        self._copied.discard(folder)


def fill(folder: Path) -> None:
    """Fills the disk of a folder, and keeps it full until `make_room`.

    A store frees space by deleting old files, so a thread keeps filling it.
    """
    filler = folder / _FILLER
    filler.touch()
    _append(filler)
    threading.Thread(target=_keep_full, args=(filler,), name="filler", daemon=True).start()


def _keep_full(filler: Path) -> None:
    with suppress(FileNotFoundError):
        while True:
            time.sleep(_AGAIN_S)
            _append(filler)


def _append(filler: Path) -> None:
    """Appends to an existing filler file until the disk is full."""
    descriptor = os.open(filler, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
    try:
        for size in (1 << 20, 1 << 12, 1):
            with suppress(OSError):
                while True:
                    os.write(descriptor, b"x" * size)
    finally:
        os.close(descriptor)


def make_room(folder: Path) -> None:
    """Ends `fill`."""
    (folder / _FILLER).unlink(missing_ok=True)


def _run(folder: Path, *command: str) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        why = f"cannot mount a temporary disk at {folder}: {done.stderr.strip()}"
        raise DilocoError(Reason.STORAGE_FAILED, why, path=folder)


def damage(store: Path) -> None:
    """Flips a bit in the newest checkpoint, or in the run's description if shards hold those.

    Raises:
        DilocoError: STORAGE_FAILED, DISK_FULL.
    """
    written_at = {store / RUN_FILE: 0.0}
    for path in (*store.glob(f"group-*/{LOG_FOLDER}/*.checkpoint"), *store.glob("*.checkpoint")):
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
    # While a writer holds the pipe, no reader can begin to wait for the next one.
    with storage_errors(pipe, "removing"), suppress(FileNotFoundError), pipe.open("r+b", 0):
        shutil.rmtree(pipe.parent)


def _pipe_in(snapshots: Path) -> Path:
    return snapshots / "0.0" / MANIFEST  # No run has a term 0.
