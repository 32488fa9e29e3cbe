"""An in-memory store with the rules of the disk store, for tests and simulations."""

from __future__ import annotations

import copy
import io
from collections.abc import Mapping, Sequence

from decoupled_diloco.codecs import Payload
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.curves import Curves
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import (
    NO_ENTRIES,
    Entries,
    RoundStore,
    RunDescription,
    check_begin,
    check_commit,
    check_install,
    is_seeded_again,
    snapshot_missing,
)
from synchronizer_server.store.logs import (
    CHECKPOINT_EVERY,
    Background,
    Cut,
    Logs,
    at_once,
)
from synchronizer_server.store.manifest import Manifest
from synchronizer_server.store.positions import Positions


class MemoryFiles:
    """`Files` in a dictionary.

    Attributes:
        contents: the bytes of every file.
    """

    def __init__(self) -> None:
        self.contents: dict[FileId, bytes] = {}

    def open(self, file: FileId) -> io.BytesIO:
        """See `Files.open`."""
        if file not in self.contents:
            raise FileNotFoundError(file.name)
        return io.BytesIO(self.contents[file])

    def write(self, file: FileId, parts: Sequence[Payload], *, sync: bool) -> None:
        """See `Files.write`."""
        self.contents[file] = b"".join(parts)


class MemoryStore(RoundStore):
    """A ``RoundStore`` that lives as long as the object: keep it across a simulated restart.

    Args:
        files: holds the checkpoints and log entries.
        background, checkpoint_every, num_retained: as for `Logs`.
    """

    def __init__(
        self,
        files: MemoryFiles | None = None,
        *,
        background: Background = at_once,
        checkpoint_every: int = CHECKPOINT_EVERY,
        num_retained: int = 4,
    ) -> None:
        self._files = files or MemoryFiles()
        self._logs = Logs(self._files, background, checkpoint_every, num_retained)
        self._run: RunDescription | None = None
        self._highest_term = 0
        self._term: int | None = None
        self._newest: Cut | None = None
        self._pinned: dict[SnapshotName, tuple[Cut, BufferSet | None]] = {}
        self._manifests: dict[SnapshotName, Manifest] = {}
        self._restored: SnapshotName | None = None
        self._buffers: BufferSet | None = None
        self._positions: dict[SnapshotName | None, Positions] = {}
        self._curves: dict[SnapshotName | None, Curves] = {}

    @property
    def _tip(self) -> RoundRecord | None:
        return None if self._newest is None else self._newest.record

    def read_run(self) -> RunDescription | None:
        """See ``RoundStore.read_run``."""
        return copy.deepcopy(self._run)

    def open_run(self, description: RunDescription) -> RunDescription:
        """See ``RoundStore.open_run``."""
        if self._run is None or self._tip is None:
            if description != self._run:
                self._buffers = None
            self._run = copy.deepcopy(description)
        elif is_seeded_again(self._run, description, self._tip.global_step):
            self._run = copy.deepcopy(description)
        return copy.deepcopy(self._run)

    def highest_term(self) -> int:
        """See ``RoundStore.highest_term``."""
        return self._highest_term

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        """See ``RoundStore.load``. Ends the term that was current, as a restart does."""
        self._term = self._restored = None
        if self._newest is None:
            return None
        self._logs.start(self._newest.record, self._newest.logs, self._newest.num_shards)
        return _loaded(self._newest)

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        """See ``RoundStore.begin_term``."""
        tip = self._tip if self._restored is None else self._pinned[self._restored][0].record
        check_begin(term, record, tip=tip, highest_term=self._highest_term)
        if self._restored is not None:
            self._newest, self._buffers = self._pinned[self._restored]
            self._logs.start(self._newest.record, self._newest.logs, self._newest.num_shards)
            self._restored = None
        self._term = term
        self._highest_term = max(self._highest_term, term)
        if record is not None:
            self.commit(record, {})

    def write_ahead(self, fragment: int, entry: LogEntry) -> None:
        """See ``RoundStore.write_ahead``; there is no time to save."""

    def commit(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        *,
        force: bool = False,
    ) -> None:
        """See ``RoundStore.commit``; there is nothing to fsync."""
        del force
        assert self._run is not None, "open_run comes before the first record"
        check_commit(record, fragments, term=self._term, tip=self._tip)
        self._write(record, fragments, entries)

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        """See ``RoundStore.install``."""
        assert self._run is not None, "open_run comes before the first record"
        changed = check_install(record, fragments, tip=self._tip, highest_term=self._highest_term)
        self._term = None
        if changed is None:
            return
        self._highest_term = record.term
        self._write(record, changed, entries)

    def _write(
        self, record: RoundRecord, fragments: Mapping[int, FragmentState], entries: Entries
    ) -> None:
        self._add_record(record, self._logs.write(record, fragments, entries, sync=True), fragments)

    def _add_record(
        self,
        record: RoundRecord,
        logs: Sequence[FragmentLog],
        fragments: Mapping[int, FragmentState],
    ) -> None:
        self._logs.committed(record, logs, fragments)
        self._newest = self._logs.cut()
        self._logs.created.clear()
        for file in self._files.contents.keys() - self._logs.needed():
            del self._files.contents[file]

    def flush(self) -> None:
        """See ``RoundStore.flush``."""

    def read_buffers(self) -> BufferSet | None:
        """See ``RoundStore.read_buffers``."""
        return self._buffers

    def keep_buffers(self, buffers: BufferSet) -> None:
        """See ``RoundStore.keep_buffers``."""
        self._buffers = buffers

    def read_positions(self, snapshot: SnapshotName | None = None) -> Positions | None:
        """See ``RoundStore.read_positions``."""
        return self._positions.get(snapshot)

    def keep_positions(self, positions: Positions, snapshot: SnapshotName | None = None) -> None:
        """See ``RoundStore.keep_positions``."""
        self._positions[snapshot] = positions

    def read_curves(self, snapshot: SnapshotName | None = None) -> Curves | None:
        """See ``RoundStore.read_curves``."""
        return self._curves.get(snapshot)

    def keep_curves(self, curves: Curves, snapshot: SnapshotName | None = None) -> None:
        """See ``RoundStore.keep_curves``."""
        self._curves[snapshot] = curves

    def pin(self, cut: Cut) -> None:
        """See ``RoundStore.pin``."""
        self._pinned[SnapshotName(cut.record.term, cut.record.global_step)] = (cut, self._buffers)

    def keep_snapshot(self, manifest: Manifest, keep: int) -> None:
        """See ``RoundStore.keep_snapshot``."""
        self._manifests[manifest.name] = manifest
        kept = set(sorted(self._manifests)[-keep:]) | {manifest.name}
        for name in list(self._pinned):
            if name not in kept:
                self.drop_snapshot(name)

    def drop_snapshot(self, name: SnapshotName) -> None:
        """See ``RoundStore.drop_snapshot``."""
        self._pinned.pop(name, None)
        self._manifests.pop(name, None)

    def clean_snapshots(self, term: int) -> None:
        """See ``RoundStore.clean_snapshots``."""
        for name in [x for x in self._pinned if x not in self._manifests and x.term < term]:
            self.drop_snapshot(name)

    def snapshots(self) -> list[Manifest]:
        """See ``RoundStore.snapshots``."""
        return [self._manifests[name] for name in sorted(self._manifests)]

    def restore_snapshot(
        self, name: SnapshotName
    ) -> tuple[RoundRecord, Mapping[int, FragmentState]]:
        """See ``RoundStore.restore_snapshot``."""
        if name not in self._manifests:
            raise snapshot_missing(name, self.snapshots())
        self._term = None
        self._restored = name
        return _loaded(self._pinned[name][0])

    def close(self) -> None:
        """See ``RoundStore.close``."""
        self._term = None


def _loaded(cut: Cut) -> tuple[RoundRecord, dict[int, FragmentState]]:
    return cut.record, {
        fragment: cut.state(fragment) for fragment in range(len(cut.record.versions))
    }
