"""Writes the files of a log, so that a round waits for the disk as briefly as it can.

A round waits for five fsyncs, which in sequence can take longer than its merge. A large log entry
therefore goes through three steps:

1. `draft` writes and syncs its gradient in a thread, while the outer step still runs.
2. `write` hands its header to that thread and returns at once, so the caller can sync the record.
3. `wait` returns once the entry is durable. Only then may the record get its name.

A background checkpoint would delay every sync of a round, because a sync waits for all writes that
the disk has accepted. It therefore writes small slices, and pauses between them for `urgently`.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage import presence
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.range_files import Position, RangeFile
from synchronizer_server.store.files import Draft, sync_all, sync_path, write_atomic, write_durably

_PATIENCE: Final = 4
"""The longest pause, as a multiple of the preceding write's time. Without this bound, a run whose
commits never end would never finish a checkpoint, and its logs would fill the disk."""


class LogWriter:
    """Writes into one folder. Different files may be written from different threads.

    Its methods raise DISK_FULL or STORAGE_FAILED, unless noted.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="log")
        self._drafts: dict[RangeFile, Future[Draft]] = {}
        self._finishing: list[Future[None]] = []
        self._syncing = threading.Lock()
        self._unsynced: set[Path] = set()
        self._calm = threading.Condition()
        self._num_urgent = 0

    def write(self, file: RangeFile, parts: Sequence[Payload], *, sync: bool) -> Path:
        """Writes a whole file or nothing, and returns its path.

        Without ``sync``, a power cut before the next `sync` may remove or damage the file.
        """
        path = self._folder / file.name
        if (drafting := self._drafts.pop(file, None)) is not None:
            self._finishing.append(self._threads.submit(self._finish, path, parts, drafting))
        elif sync:
            write_durably(path, *parts)
        else:
            write_atomic(path, *parts, sync=False)
            self.distrust(path)
        return path

    def write_in_background(self, file: RangeFile, parts: Sequence[Payload]) -> Path:
        """Like `write` with ``sync``, but gives way to urgent writes."""
        path = self._folder / file.name
        write_atomic(path, *parts, sync=True, pause=self._give_way)
        sync_path(self._folder)
        return path

    def distrust(self, *paths: Path) -> None:
        """Leaves files that may be only in the page cache to the next `sync`."""
        with self._syncing:
            self._unsynced.update(paths)

    def sync(self) -> None:
        """Makes all files survive a power cut."""
        with self._syncing:
            if self._unsynced:
                sync_all(set(filter(presence.exists, self._unsynced)))
                self._unsynced.clear()

    # -- large entries ----------------------------------------------------------------------------

    def draft(self, file: RangeFile, entry: LogEntry) -> None:
        """Starts to write an entry's gradient. It never blocks or raises."""

        def write() -> Draft:
            with self.urgently():
                return Draft(self._folder / file.name, entry.header_bytes(), entry.step.gradient)

        if file not in self._drafts:
            with contextlib.suppress(RuntimeError):  # The writer has been closed.
                self._drafts[file] = self._threads.submit(write)

    def _finish(self, path: Path, parts: Sequence[Payload], drafting: Future[Draft]) -> None:
        if drafting.exception() is None and drafting.result().fits(*parts):
            drafting.result().finish(parts[0])
            sync_path(self._folder)
        else:
            write_durably(path, *parts)

    def wait(self) -> None:
        """Waits until every entry that had a draft is durable."""
        finishing = self._finishing
        self._finishing = []
        wait(finishing)
        for future in finishing:
            future.result()

    def discard_drafts(self, position: Position) -> None:
        """Removes the drafts up to a position, which no later commit can use."""
        for file in list(self._drafts):
            if file.position <= position:
                with contextlib.suppress(DilocoError):  # A failed draft has removed itself.
                    self._drafts.pop(file).result().discard()

    def close(self) -> None:
        """Waits for the writes in flight."""
        self._threads.shutdown()

    # -- priority ---------------------------------------------------------------------------------

    @contextlib.contextmanager
    def urgently(self) -> Iterator[None]:
        """Pauses background checkpoints during the block."""
        with self._calm:
            self._num_urgent += 1
        try:
            yield
        finally:
            with self._calm:
                self._num_urgent -= 1
                self._calm.notify_all()

    def _give_way(self, written_s: float) -> None:
        with self._calm:
            self._calm.wait_for(lambda: not self._num_urgent, _PATIENCE * written_s)
