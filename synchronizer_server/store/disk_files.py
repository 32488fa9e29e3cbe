"""Reads and writes the checkpoints and log entries in a store's directory."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from io import BufferedIOBase

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.fragment_log import FileId
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.files import Draft, sync_path, write_atomic
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.priority import CommitPriority


class DiskFiles:
    """Holds checkpoints and log entries. Different files may be used from different threads.

    A round waits for five fsyncs, which in sequence can take longer than its merge. Two threads
    therefore write large log entries: one finishes a round's entry while the caller syncs the
    record, and the other drafts the entry of the next round.

    Attributes:
        priority: held by the threads that write a commit, for which background checkpoints pause.
    """

    def __init__(self, paths: StorePaths) -> None:
        self._paths = paths
        self.priority = CommitPriority()
        self._threads = ThreadPoolExecutor(2, thread_name_prefix="log")
        self._drafts: dict[FileId, Future[Draft]] = {}
        self._finishing: list[Future[None]] = []

    def open(self, file: FileId) -> BufferedIOBase:
        """Opens a file for reading, or raises ``OSError``."""
        return self._paths.file(file).open("rb")

    def draft(self, file: FileId, entry: LogEntry) -> None:
        """Starts writing an entry's gradient. Any thread may call it, and it never raises."""
        if file not in self._drafts:
            with contextlib.suppress(RuntimeError):  # the store has been closed
                self._drafts[file] = self._threads.submit(self._draft, file, entry)

    def write(self, file: FileId, parts: Sequence[Payload], *, sync: bool) -> None:
        """Writes a whole file or nothing; with ``sync`` it then survives a power cut.

        An entry that has a draft is complete only after `wait_for_entries`.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``.
        """
        if (drafting := self._drafts.pop(file, None)) is None:
            self._write_whole(file, parts, sync=sync)
        else:
            self._finishing.append(self._threads.submit(self._finish, file, parts, drafting))

    def wait_for_entries(self) -> None:
        """Waits until every written entry is durable. Raises DISK_FULL or STORAGE_FAILED."""
        finishing = self._finishing
        self._finishing = []
        wait(finishing)
        for future in finishing:
            future.result()

    def discard_drafts(self, record: RoundRecord) -> None:
        """Removes the drafts that no commit after this record can use."""
        for file in list(self._drafts):
            if (file.term, file.global_step) <= (record.term, record.global_step):
                with contextlib.suppress(DilocoError):  # a failed draft has removed itself
                    self._drafts.pop(file).result().discard()

    def close(self) -> None:
        """Waits for the writes in flight."""
        self._threads.shutdown()

    def _draft(self, file: FileId, entry: LogEntry) -> Draft:
        with self.priority.hold():
            return Draft(self._paths.file(file), entry.header_bytes(), entry.step.gradient)

    def _finish(self, file: FileId, parts: Sequence[Payload], drafting: Future[Draft]) -> None:
        if drafting.exception() is None and drafting.result().fits(*parts):
            drafting.result().finish(parts[0])
            sync_path(self._paths.term(file.term))
        else:
            self._write_whole(file, parts, sync=True)

    def _write_whole(self, file: FileId, parts: Sequence[Payload], *, sync: bool) -> None:
        path = self._paths.file(file)
        is_urgent = file.is_entry or self.priority.is_held
        write_atomic(path, *parts, sync=sync, pause=None if is_urgent else self.priority.give_way)
        if sync:
            sync_path(path.parent)
