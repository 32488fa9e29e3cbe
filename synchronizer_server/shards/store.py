"""A shard's volume: its log, and the files that say which run it belongs to."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.files import storage_errors
from decoupled_diloco.layout import Share
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.range_files import Position, RangeFile
from decoupled_diloco.storage.store_format import SHARDED_FORMAT, seal, unseal
from synchronizer_server.store.files import WriterLock, make_directory, write_durably
from synchronizer_server.store.paths import listing
from synchronizer_server.store.range_log import Background, RangeLog
from synchronizer_server.store.scrubbing import Originals


class ShardStore:
    """The files in a directory on any `Volume`, which is created if it is missing.

    Its methods block, and raise what `RangeLog` raises, or STORE_REMOVED.

    Args:
        path: the directory.
        background: see `RangeLog`.
        checkpoint_every: likewise.

    Attributes:
        log: its ranges.
        originals: its other files.
        store_id: the id of the synchronizer's store whose run it holds; empty if that is unknown.
        defers_sync: whether log entries become durable only with a later sync.

    Raises:
        DilocoError: STORE_LOCKED if another process writes there; STORAGE_FAILED.
    """

    def __init__(self, path: Path, background: Background, checkpoint_every: int) -> None:
        make_directory(path)
        self._lock = WriterLock(
            path / "lock", lambda: any(RangeFile.parse(file.name) for file in listing(path))
        )
        self._identity: Final = path / "shard.json"
        self._store_id: Final = path / "shard.store-id"
        self._room_test: Final = path / "shard.room"
        self.log = RangeLog(path, background, checkpoint_every)
        self.log.distrust()
        self.originals = Originals(self._lock)
        self.store_id = (self.originals.read(self._store_id) or b"").decode(errors="replace")
        self._run = self.originals.read(self._identity)
        self.defers_sync = False
        self._failed_bytes = 0

    @property
    def has_rounds(self) -> bool:
        """Whether it holds more than a seed."""
        return any(file.position.global_step for file in self.log.paths())

    def shares(self) -> set[Share]:
        """Returns the shares of which it has files."""
        return {file.share for file in self.log.paths()}

    def open_run(self, run_id: str, fingerprint: str) -> None:
        """Binds the store to a run and a layout. Raises RUN_MISMATCH if it has another's rounds."""
        identity = seal({"format": SHARDED_FORMAT, "run_id": run_id, "layout": fingerprint})
        if self._run == identity:
            return
        if self._run and self.has_rounds:
            other = unseal(self._run, (SHARDED_FORMAT,))["run_id"]
            what = "another model" if other == run_id else f"run {other!r}"
            why = f"its store holds {what}; give this shard the run's store, or an empty directory"
            raise DilocoError(Reason.RUN_MISMATCH, why)
        self.originals.write(self._identity, identity)
        self._run = identity

    def bind(self, store_id: str) -> None:
        """Records that its files belong to the run in a synchronizer's store."""
        if store_id != self.store_id:
            self.originals.write(self._store_id, store_id.encode())
            self.store_id = store_id

    def append(self, target: RangeFile, state: FragmentState, entry: LogEntry | None) -> None:
        """See `RangeLog.append`."""
        with self._writing(0 if entry is None else entry.header_bytes() + len(entry.step.gradient)):
            self.log.append(target, state, entry, sync=not self.defers_sync)

    def write(self, file: RangeFile, content: Payload, base: Position | None) -> None:
        """Stores a file that another process has sent; see `RangeLog.write`."""
        with self._writing(len(content) if file.is_entry else 0):
            self.log.write(file, [content], base, sync=not self.defers_sync)

    @contextmanager
    def _writing(self, entry_bytes: int) -> Iterator[None]:
        self._lock.check()
        try:
            with self.log.writer.urgently():
                yield
        except DilocoError:
            self._failed_bytes = entry_bytes or self._failed_bytes
            raise

    def check_room(self) -> None:
        """After a log entry failed to write, raises until the disk accepts a file of that size."""
        if self._failed_bytes:
            write_durably(self._room_test, memory.zeros(self._failed_bytes, np.uint8).data)
            with storage_errors(self._room_test):
                self._room_test.unlink()
            self._failed_bytes = 0

    def keep_only(self, share: Share) -> None:
        """Removes the files from before the number of shards was changed."""
        self.log.discard(file for file in self.log.paths() if file.share != share)

    def close(self) -> None:
        """Lets the next writer in."""
        self.log.writer.close()
        self._lock.release()
