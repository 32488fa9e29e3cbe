"""Appends to a tape's files within a size limit. Disk errors are logged, never raised."""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import shutil
from collections import deque
from pathlib import Path
from typing import Final

from decoupled_diloco.storage import presence
from decoupled_diloco.storage.files import fsync_path
from synchronizer_server.tape.frames import PREAMBLE, SUFFIX, Framer

logger = logging.getLogger(__name__)

MOST_WAITING_BYTES: Final = 16 << 20
"""Bytes buffered in memory while the disk fails. Anything beyond that is lost."""

_VOLUME_SHARE: Final = 20
_NUM_FILES: Final = 16
_BLOCK_BYTES: Final = 4096


class TapeWriter:
    """Writes the tape of one term. It is not thread-safe.

    At the size limit, half of the space keeps the beginning of the run, which can still be
    replayed. The other half keeps the newest files, which explain recent events.

    Args:
        folder: the folder for the files; its parent must exist.
        term: the term.
        header: payload with the term's header record, which begins every file.
        max_bytes: size limit of the folder, capped at a twentieth of its volume.
    """

    def __init__(self, folder: Path, term: int, header: bytes, max_bytes: int) -> None:
        self._folder = folder
        self._term = term
        self._header = header
        self._max_bytes = max_bytes
        self._file: int | None = None
        self._framer = Framer()
        self._number = self._size = self._waiting_bytes = self._lost_bytes = 0
        self._waiting: deque[bytes] = deque()
        self._rest = self._begun = b""
        """The unwritten bytes of the current frame, and that frame's payload."""
        self._is_failing = self._is_dirty = self._was_synced = False

    def write(self, payload: bytes, *, sync: bool = False) -> bool:
        """Appends a frame, unless the payload is empty. Returns whether all data is written.

        Written data survives a crash of this process, and with ``sync`` also a power cut.
        """
        if self._waiting_bytes > MOST_WAITING_BYTES:
            self._lost_bytes += len(payload)
        elif payload:
            self._waiting.append(payload)
            self._waiting_bytes += len(payload)
        try:
            self._drain()
            if sync:
                self._sync()
        except OSError as error:
            if not self._is_failing:
                logger.warning(
                    "cannot write the tape in %s, training continues: %s", self._folder, error
                )
            self._is_failing = True
            # Abandon only a file that once worked, so a dead disk gets no new file every round.
            if self._was_synced and error.errno not in {errno.ENOSPC, errno.EDQUOT}:
                self._give_up_file()
            return False
        if self._is_failing and sync:
            logger.warning("the tape is being written again; %d bytes were lost", self._lost_bytes)
            self._is_failing = False
            self._lost_bytes = 0
        return True

    def close(self) -> None:
        """Closes the file; a later write begins another."""
        file = self._file
        self._file = None
        self._was_synced = False
        if file is not None:
            with contextlib.suppress(OSError):
                os.close(file)

    def _give_up_file(self) -> None:
        """Switches to a new file, because a descriptor can stay bad after its volume returns."""
        self.close()
        if self._rest:
            self._waiting.appendleft(self._begun)
            self._waiting_bytes += len(self._begun)
            self._rest = b""

    def _drain(self) -> None:
        while True:
            if self._file is None:
                self._file = self._open()
            # A frame that a full disk cut short is completed later: nothing is ever rewritten.
            while self._rest:
                self._is_dirty = True
                self._rest = self._rest[os.write(self._file, self._rest) :]
            if not self._waiting:
                return
            if self._size > self._max_bytes // _NUM_FILES:
                self._sync()
                self.close()
                continue
            payload = self._begun = self._waiting.popleft()
            self._waiting_bytes -= len(payload)
            self._rest = self._framer.frame(payload)
            self._size += len(self._rest)

    def _sync(self) -> None:
        if self._file is None or not self._is_dirty:
            return
        getattr(os, "fdatasync", os.fsync)(self._file)  # macOS has only the latter.
        if not self._was_synced:
            for folder in (self._folder, self._folder.parent):
                with contextlib.suppress(OSError):  # not every file system syncs a folder
                    fsync_path(folder)
        self._is_dirty = False
        self._was_synced = True
        if not os.fstat(self._file).st_nlink:  # the file was deleted
            self.close()

    def _open(self) -> int:
        self._folder.mkdir(exist_ok=True)
        if volume := shutil.disk_usage(self._folder).total:
            self._max_bytes = min(self._max_bytes, volume // _VOLUME_SHARE)
        self._make_room()
        while presence.exists(
            path := self._folder / f"{self._term:010d}-{self._number:08d}{SUFFIX}"
        ):
            self._number += 1
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o644)
        self._framer = Framer()
        self._size = 0
        self._number = self._number + 1
        self._rest = PREAMBLE + self._framer.frame(self._header)
        return file

    def _make_room(self) -> None:
        paths = sorted(self._folder.glob(f"[0-9]*-[0-9]*{SUFFIX}"))
        sizes = [max(path.stat().st_size, _BLOCK_BYTES) for path in paths]
        excess = sum(sizes) + 2 * self._max_bytes // _NUM_FILES - self._max_bytes
        before = 0
        for path, size in zip(paths, sizes, strict=True):
            before += size
            if before > self._max_bytes // 2 and excess > 0:
                logger.warning(
                    "the tape reached its limit of %d bytes (--tape-max-mb, or a twentieth of the "
                    "volume): deleting %s, so later rounds cannot be replayed",
                    self._max_bytes,
                    path,
                )
                path.unlink()
                excess -= size
