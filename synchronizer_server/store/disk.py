"""The durable store: one directory per term, files that are never replaced across terms.

    PATH/run.json                                              the run's description
    PATH/group-000/lock                                        held by the single writer
    PATH/group-000/buffers.bin                                 the model's buffers, if it has any
    PATH/group-000/positions.json                              the position of each data shard
    PATH/group-000/curves.json                                 training losses and evaluations
    PATH/group-000/first-install/                              there until a standby has a record
    PATH/group-000/term-00000001/round-0000000123.json         round record
    PATH/group-000/term-00000001/fragment-0003-0000000099.safetensors     checkpoint
    PATH/group-000/term-00000001/gradient-0003-0000000123.bin             log entry
    PATH/group-000/term-00000001/restoring.json                a snapshot that is yet to be loaded

A record names a checkpoint and the log entries after it for each fragment, so a record with all its
files is a complete cut of the group. A record file appears only after those files are safe. A crash
in between leaves files that no record names, which the next commit removes.

A standby's store gets its records by ``install``. Their files go into the directory of the term
whose leader sent them. An older term's files are therefore never replaced, even if a failover
discarded their rounds.

The durability modes:

- ``disk`` syncs every file before ``commit`` or ``install`` returns, so a committed round survives
  a power cut.
- ``async`` leaves a round's files in the page cache. A crash of the process loses nothing. A power
  cut loses at most twice ``keep_rounds`` rounds, because older ones are removed only after a sync.
- ``standby`` is like ``async``, but the leader syncs each round that no standby has acknowledged.
  Rounds are lost only if both machines fail at once.

The seed, the start of a term and a standby's first record of a term are always synced. For a store
whose fragments are in shards, see `synchronizer_server.shards.syncing`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final, get_args

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import presence
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.curve_files import decode_curves, encode_curves
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog, UnusableFileError
from decoupled_diloco.storage.records import read_file
from decoupled_diloco.storage.snapshots import SnapshotName, pending_restore
from decoupled_diloco.storage.store_format import RESTORING_FILE
from decoupled_diloco.values.curves import Curves
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import (
    NO_ENTRIES,
    Entries,
    RunDescription,
    check_begin,
    check_commit,
    check_install,
    is_seeded_again,
)
from synchronizer_server.store.checking import check_log, holds
from synchronizer_server.store.disk_files import DiskFiles
from synchronizer_server.store.envelope import (
    Durability,
    Envelope,
    decode_record,
    encode_record,
    encode_run,
)
from synchronizer_server.store.files import (
    Originals,
    WriterLock,
    make_directory,
    read_if_exists,
    replacing,
    storage_errors,
    sync_all,
    sync_path,
    write_durably,
)
from synchronizer_server.store.lineage import load_lineage, newest_num_shards, newest_of
from synchronizer_server.store.log_policy import MAX_UNSYNCED_ROUNDS
from synchronizer_server.store.logs import (
    CHECKPOINT_EVERY,
    Background,
    Cut,
    Logs,
    checkpoint_id,
    checkpoint_of,
)
from synchronizer_server.store.paths import StorePaths, listing
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.run_file import read_run
from synchronizer_server.store.scrubbing import Check, Damage
from synchronizer_server.store.snapshot_ranges import SnapshotRanges
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

_LARGE_BYTES: Final = 1 << 20
_FALLBACK_RECORDS: Final = MAX_UNSYNCED_ROUNDS + 2
"""Records kept with shards: the last synced one, the unsynced ones, and one being synced."""


class DiskStore:
    """Keeps round records and fragments. Calls block, and run one at a time unless noted.

    A leader calls ``load``, ``open_run`` once the run's description is known, ``begin_term``, and
    then ``commit`` for the seed and for every round in order. A round may be published once its
    ``commit`` has returned. A standby calls ``install`` instead of the last two, until a failover
    begins a term on its newest record.

    If shards hold the fragments, the store keeps only records. Its methods then accept and return
    no fragment states.

    Args:
        path: directory of the store, on any `Volume`. It is created when missing.
        run_id: the run; a store of another run is refused.
        durability: ``disk``, ``standby`` or ``async``, see the module.
        keep_rounds: round records to keep in each term, at least 1.
        keep_terms: newest terms whose records are kept, at least 1. Records of past terms are
            removed anyway after ``num_retained`` full syncs, or they would keep a second copy of
            the model on disk.
        num_retained: older versions of each fragment that `state_at` can rebuild.
        checkpoint_every: merges of a fragment between two of its checkpoints.
        background: writes checkpoints and removes large files; by default a thread of this store.
        snapshots: directory of the snapshots, which synchronizers of a run may share; within the
            store by default.
        origin: see `DiskSnapshots`.
        num_shards: the number of shards that a first record names; 1 for none. Later records keep
            the number of the record before.

    Attributes:
        snapshots: its snapshots, whose methods may run beside commits. Their folder may hang, so
            no commit uses it.
        originals: the small files that `checks` covers. Other modules add their own files, from the
            store's runner.
        num_loaded: fragments that it has loaded or moved in. Any thread may read it.

    Raises:
        DilocoError: ``STORE_LOCKED`` when another process writes there, ``STORAGE_FAILED``,
            ``DISK_FULL``.
    """

    def __init__(
        self,
        path: str | Path,
        run_id: str,
        *,
        durability: Durability = "disk",
        keep_rounds: int = 4,
        keep_terms: int = 3,
        num_retained: int = 4,
        checkpoint_every: int = CHECKPOINT_EVERY,
        background: Background | None = None,
        snapshots: Path | None = None,
        origin: Url | None = None,
        num_shards: int = 1,
    ) -> None:
        assert durability in get_args(Durability), f"durability {durability!r} is not known"
        assert keep_rounds >= 1, "keep_rounds is at least 1"
        assert keep_terms >= 1, "keep_terms is at least 1"
        self._root = path if isinstance(path, Path) else Path(path)
        self._run_id = run_id
        self._durability: Durability = durability
        self._keep_rounds = keep_rounds
        self._keep_terms = keep_terms
        self._first_num_shards = num_shards
        self._paths = StorePaths(self._root, 0, snapshots)
        self.snapshots = DiskSnapshots(self._paths, origin)
        self._num_retained = num_retained
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="checkpoints")
        self._background = background or self._thread.submit
        self._files = DiskFiles(self._paths)
        self._logs = Logs(self._files, self._background, checkpoint_every, num_retained)
        self._loaded = False
        self._term: int | None = None
        self._kept: list[Envelope] = []  # on disk, oldest first; the last one is complete
        self._unsynced: set[Path] = set()
        self._written: tuple[Path, ...] = ()  # the tip's files, where this process wrote them
        self._stored: set[FileId] | None = None  # None until the directories have been swept
        self._term_began_at = 0  # a global step, as far as this process knows
        self._gone_back = False  # from restore_snapshot until begin_term
        self._restored_buffers: BufferSet | None = None
        self._description: RunDescription | None = None  # valid while the store is loaded
        # The tip's states, for repairs. Weak, or a standby that catches up would hold two models.
        self._states = weakref.WeakValueDictionary[int, FragmentState]()
        self.originals: Originals = {}
        self.num_loaded = 0
        self._curves_lock = threading.Lock()
        make_directory(self._paths.directory)
        self._lock = WriterLock(self._paths.lock, lambda: bool(self._paths.records()))
        try:
            self._discard(list(self._paths.temporary()))
            sync_path(self._paths.directory)  # An earlier process may have died before it did.
        except BaseException:
            self._lock.release()
            raise

    # -- the run ----------------------------------------------------------------------------------

    def read_run(self) -> RunDescription | None:
        """Returns the description kept by ``open_run``, or None.

        Raises:
            DilocoError: ``RUN_MISMATCH`` for another run's store, ``STORE_CORRUPT``,
                ``STORE_LOST`` if rounds exist without it, ``STORAGE_FAILED``.
        """
        return self._description if self._loaded else self._read_run()

    def _read_run(self) -> RunDescription | None:
        self._description = read_run(self._paths, self._run_id)
        if (data := read_if_exists(self._paths.run)) is not None:
            self.originals[self._paths.run] = (data,)
        return self._description

    def open_run(self, description: RunDescription) -> RunDescription:
        """Stores the description. It cannot change once a record is committed.

        The only exception is described in `is_seeded_again`.

        Returns:
            The stored description, which the caller must compare with its own.

        Raises:
            DilocoError: as ``read_run``; ``DISK_FULL``.
        """
        self._check_there()
        kept = self.read_run()
        if kept == description:
            return kept
        steps = [global_step for _, global_step, _ in self._paths.records()]
        if kept is None or not steps or is_seeded_again(kept, description, max(steps)):
            if not steps:
                self._discard_buffers()  # of a model that was never seeded
            path = self._paths.run
            write_durably(path, encode_run(self._run_id, description))
            kept = self._read_run()
            assert kept is not None, "it was written this instant"
        return kept

    # -- reading ----------------------------------------------------------------------------------

    def highest_term(self) -> int:
        """The highest term that ever began here, with or without a round; 0 if none."""
        return max((term for term, _ in self._paths.terms()), default=0)

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        """Returns the newest complete cut, every fragment of it checked; None in a fresh store.

        Raises:
            DilocoError: ``STORE_CORRUPT`` or ``STORE_LOST`` when what was committed is damaged or
                gone, ``STORAGE_FAILED`` when it cannot be read, ``STORE_REMOVED`` as for
                ``commit``.
        """
        loaded = self._load(in_memory=True)
        return None if loaded is None else (loaded[0], dict(loaded[1]))

    def check(self) -> Cut | None:
        """Like `load`, but holds only one fragment in memory at a time, and returns the cut."""
        return self._load(in_memory=False) and self.cut()

    def _load(self, *, in_memory: bool) -> tuple[RoundRecord, Mapping[int, FragmentState]] | None:
        self._lock.check()
        self._term = None
        self._kept = []
        self._loaded = False
        self._written = ()
        self._gone_back = False
        self._restored_buffers = None
        self._stored = None
        self._logs.start(None)
        self._states.clear()
        self.read_run()  # reports another run's store, or a missing description, first
        self._kept, fragments = load_lineage(
            self._paths, self._run_id, in_memory=in_memory, on_fragment=self._count_loaded
        )
        self._loaded = True
        self._unsynced = set()
        if (tip := self._tip) is None:
            return None
        self._logs.start(tip)
        self._states.update(fragments if in_memory else {})
        self._term_began_at = tip.record.global_step
        self._end_first_install()
        if tip.forced:  # Its writer may have died between naming the record and syncing that name.
            sync_path(self._paths.term(tip.record.term))
        else:  # an earlier process may have left it unsynced
            self._unsynced = {self._record_path(tip.record), *self._fragment_paths(tip)}
        return tip.record, fragments

    def cut(self) -> Cut:
        """Returns the newest record, whose files stay readable while the result lives."""
        return self._logs.cut()

    def state_at(self, fragment: int, version: Version) -> FragmentState:
        """Rebuilds a recent version of a fragment from its files. May be called at any time.

        Raises:
            DilocoError: ``STALE_BASE`` if the version is not retained; ``STORE_LOST``,
                ``STORE_CORRUPT`` or ``STORAGE_FAILED``.
        """
        return self._logs.state_at(fragment, version)

    def _count_loaded(self) -> None:
        self.num_loaded += 1

    @property
    def _tip(self) -> Envelope | None:
        return self._kept[-1] if self._kept else None

    @property
    def _num_shards(self) -> int:
        return self._first_num_shards if self._tip is None else self._tip.num_shards

    @property
    def holds_fragments(self) -> bool:
        """Whether the fragments are in this store, and not in shards. Call `load` first."""
        return self._num_shards == 1

    @property
    def syncs_every_round(self) -> bool:
        """Whether no power cut can have taken rounds from this store. Call `load` first."""
        return self._tip is None or self._tip.durability == "disk"

    # -- writing ----------------------------------------------------------------------------------

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        """Begins a term. Call ``load`` first.

        Args:
            term: above every term that has a record here, and not below ``highest_term``.
            record: the loaded global step and versions under the new term. None only in a
                store without a record, where the seed follows.

        Raises:
            DilocoError: ``STALE_TERM`` when the term is not new; as ``commit``.
        """
        assert self._loaded, "load comes before begin_term"
        self._check_there()
        tip = self._tip
        check_begin(term, record, tip=tip.record if tip else None, highest_term=self.highest_term())
        make_directory(self._paths.term(term))
        self._term = term
        if record is None:
            return
        try:
            if self._gone_back and tip is not None and not self.holds_fragments:
                self._point_to_snapshot(term, tip)
            self.commit(record, {})
        except DilocoError:
            self._term = None
            raise
        if self._gone_back:
            self._restore_buffers()

    def write_ahead(self, fragment: int, entry: LogEntry) -> None:
        """Starts writing a log entry of the current term, so that its ``commit`` is faster.

        The digest of the entry's result may still change. Nothing counts before the commit, which
        does not depend on this call. It never blocks or raises, and may come from any thread.
        """
        file = FileId(entry.result.term, fragment, entry.result.global_step, is_entry=True)
        is_open = any(tip.record.global_step < file.global_step for tip in self._kept[-1:])
        if self._durability == "disk" and file.term == self._term and is_open:
            self._files.draft(file, entry)

    def commit(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
        *,
        force: bool = False,
    ) -> None:
        """Makes one record and the fragments that it changed durable.

        Args:
            record: seed, or round of the current term.
            fragments: all for the seed, the merged one for a round.
            entries: a fragment with an entry is logged; any other is written whole.
            force: fsync the round, whatever the durability.

        Raises:
            DilocoError: ``STALE_TERM`` when another term is current; ``DISK_FULL``;
                ``STORAGE_FAILED``; ``STORE_REMOVED`` if loaded files have disappeared.
                The previous record then stays the newest, and the same or a later commit may
                follow.
        """
        assert self._loaded, "load comes before commit"
        self._check_there()
        tip = self._tip.record if self._tip else None
        check_commit(
            record, fragments, term=self._term, tip=tip, holds_fragments=self.holds_fragments
        )
        if tip is None:
            assert self.read_run() is not None, "open_run comes before the first record"
        self._write(record, fragments, entries, force=force or record.fragment is None)

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        """Stores a record that a standby has received from the leader.

        Whatever the store held before, ``load`` returns this cut afterwards. Any term that this
        store was leading ends. If the store already holds this record or a later one of the same
        term, nothing changes.

        Args:
            record: seed, round or first record of a term not below ``highest_term``.
            fragments: at least the fragments whose version (digest included) differs from the
                store's newest record; the others are ignored.
            entries: as for ``commit``.

        Raises:
            DilocoError: ``STALE_TERM`` for a lower term; ``STORE_CORRUPT`` when record and
                fragments do not make a complete cut on top of what is held; ``DISK_FULL``;
                ``STORAGE_FAILED``; ``STORE_REMOVED`` as for ``commit``. The record before then
                stays the newest.
        """
        assert self._loaded, "load comes before install"
        self._check_there()
        tip = self._tip.record if self._tip else None
        if tip is None:
            assert self.read_run() is not None, "open_run comes before the first record"
        changed = check_install(
            record,
            fragments,
            tip=tip,
            highest_term=self.highest_term(),
            holds_fragments=self.holds_fragments,
        )
        if (record.run_id, record.group) != (self._run_id, 0):
            raise DilocoError(
                Reason.RUN_MISMATCH,
                f"{self._root} holds run {self._run_id!r}, group 0, and cannot store a "
                f"round of run {record.run_id!r}, group {record.group}",
                path=self._root,
            )
        self._term = None
        if changed is None:
            return
        if tip is None:
            make_directory(self._paths.unfinished)
        make_directory(self._paths.term(record.term))
        first = tip is None or tip.term < record.term
        self._write(record, changed, entries, force=first or record.fragment is None)

    def _check_there(self) -> None:
        """Refuses to build on files that were removed while this process runs."""
        self._lock.check(*self._written)

    def _write(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries,
        *,
        force: bool,
    ) -> None:
        """Writes fragments, then the record on top of the tip; removes them if that fails."""
        path = self._record_path(record)
        sync = force or self._durability == "disk"
        before = set(self._logs.created)
        try:
            with self._files.priority.hold():
                self._discard([path])
                logs = self._logs.write(record, fragments, entries, sync=sync)
                envelope = self._envelope(record, logs, self._num_shards, forced=sync)
                if sync and self._unsynced:  # the older files that it names must be durable too
                    self._sync_files(self._fragment_paths(envelope))
                with replacing(path, encode_record(envelope), sync=sync):
                    self._files.wait_for_entries()
                    if entries or (record.fragment is not None and not self.holds_fragments):
                        reach(FaultPoint.AFTER_LOG)
                if sync:
                    sync_path(path.parent)
        except DilocoError:
            self._undo([*map(self._paths.file, self._logs.created - before), path])
            self._logs.created = before
            raise
        if not sync:
            self._unsynced.update([path, *map(self._paths.file, self._logs.created - before)])
        if self._tip is None or self._tip.record.term < record.term:
            self._term_began_at = record.global_step
        self._kept.append(envelope)
        self._files.discard_drafts(record)
        self._logs.committed(envelope, fragments)
        self._states.update(fragments)
        self._watch(record, logs)
        try:
            self._end_first_install()
            self._prune()
        except DilocoError as error:  # the commit stands
            self._stored = None
            logger.warning("old rounds could not be removed yet: %s", error.message)

    def _watch(self, record: RoundRecord, logs: Sequence[FragmentLog]) -> None:
        """Lists the files whose existence the next commit checks, to notice a removed store.

        They are this record, all checkpoints, and the log of the fragment that is merged next.
        """
        following = logs[(record.global_step + 1) % len(logs)].entries if logs else ()
        watched = (*(log.checkpoint for log in logs), *following)
        self._written = (self._record_path(record), *map(self._paths.file, watched))

    def _envelope(
        self, record: RoundRecord, logs: Sequence[FragmentLog], num_shards: int, *, forced: bool
    ) -> Envelope:
        return Envelope(
            record=record,
            logs=tuple(logs),
            durability=self._durability,
            forced=forced,
            num_shards=num_shards,
        )

    # -- changing the number of shards ------------------------------------------------------------

    def num_shards(self) -> int | None:
        """Returns the number of shards that the newest record names; None without one."""
        self.read_run()
        return newest_num_shards(self._paths, self._run_id)

    def move_to_shards(self, record: RoundRecord, num_shards: int) -> None:
        """Rewrites the newest record for a store with shards, and removes the fragments' files.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``. The store holds either record whole.
        """
        self._replace_tip(self._envelope(record, (), num_shards, forced=True))

    def move_from_shards(self, read: Callable[[int], FragmentState]) -> None:
        """Rewrites the newest record for a store without shards. ``read`` returns a fragment.

        Raises:
            DilocoError: as `move_to_shards` and ``read``.
        """
        record = self.cut().record
        logs = []
        for fragment in range(len(record.versions)):
            log, parts = checkpoint_of(checkpoint_id(record, fragment), read(fragment), record)
            self._files.write(log.checkpoint, parts, sync=True)
            logs.append(log)
            self._count_loaded()
        self._replace_tip(self._envelope(record, logs, 1, forced=True))

    def _replace_tip(self, envelope: Envelope) -> None:
        path = self._record_path(envelope.record)
        write_durably(path, encode_record(envelope))
        self._kept = [envelope]
        self._unsynced = set()
        self._logs.start(envelope)
        self._sweep({path, *self._fragment_paths(envelope)}, keeps_terms=True)
        self._discard([directory / RESTORING_FILE for _, directory in self._paths.terms()])

    def snapshot_to_load(self) -> SnapshotRanges | None:
        """Returns the restored snapshot whose fragments are yet to be loaded; None without one."""
        term, global_step = self._paths.newest()
        with storage_errors(directory := self._paths.term(term)):
            pending = pending_restore(directory, global_step)
        return None if pending is None else SnapshotRanges(*pending)

    def clear(self) -> None:
        """Removes all rounds, so that a leader can fill the store. Load it again afterwards."""
        make_directory(self._paths.unfinished)
        # The newest record goes last, or a crash would bring back rounds that a restore discarded.
        for record in self._paths.records():
            self._discard([record.path])
            sync_path(record.path.parent)
        self._discard([directory / RESTORING_FILE for _, directory in self._paths.terms()])
        self._sweep(set(), keeps_terms=True)
        self._loaded = False

    def _point_to_snapshot(self, term: int, restored: Envelope) -> None:
        name = SnapshotName(restored.record.term, restored.record.global_step)
        pointer = self.snapshots.ranges(name, restored.num_shards).encode()
        write_durably(self._paths.term(term) / RESTORING_FILE, pointer)

    # -- rounds that shards have not synced -------------------------------------------------------

    def fallback_records(self) -> list[RoundRecord]:
        """Returns the records that a power cut may have set the shards back to, newest first."""
        tip = self._tip
        if tip is None or self.holds_fragments or tip.durability == "disk":
            return []
        # The first record of a term repeats the versions of the one before.
        distinct = {x.record.versions: x.record for x in self._kept}
        return list(distinct.values())[::-1][:_FALLBACK_RECORDS]

    def fall_back(self, record: RoundRecord) -> None:
        """Removes the records after one of `fallback_records`. Load the store again afterwards."""
        position = record.term, record.global_step
        later = [path for term, step, path in self._paths.records() if (term, step) > position]
        self._discard(later)
        sync_all({path.parent for path in later})
        self._loaded = False

    # -- buffers ----------------------------------------------------------------------------------

    def read_buffers(self) -> BufferSet | None:
        """Returns the model's buffers as `keep_buffers` kept them, checked; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """
        if (buffers := _read_buffers(self._paths.buffers)) is not None:
            self.originals[self._paths.buffers] = buffers.file_parts()
        return buffers

    def keep_buffers(self, buffers: BufferSet) -> None:
        """Replaces the model's buffers, durably. Existing snapshots keep their own set.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, ``STORE_REMOVED``; the old set stays.
        """
        self._check_there()
        write_durably(self._paths.buffers, *buffers.file_parts())
        self.originals[self._paths.buffers] = buffers.file_parts()

    def _discard_buffers(self) -> None:
        self.originals.pop(self._paths.buffers, None)
        self._discard([self._paths.buffers])

    def _restore_buffers(self) -> None:
        """Replaces the store's buffers with the restored snapshot's buffers."""
        buffers = self._restored_buffers
        self._restored_buffers = None
        self._gone_back = False
        try:
            if buffers is None:
                self._discard_buffers()
            else:
                self.keep_buffers(buffers)
        except DilocoError as error:  # the term has begun, and the next offer replaces them
            logger.warning("the snapshot's buffers could not be restored: %s", error.message)

    # -- data positions ---------------------------------------------------------------------------

    def read_positions(self, snapshot: SnapshotName | None = None) -> Positions | None:
        """Returns the data positions of the store or of a snapshot; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """
        path = self.snapshots.positions_path(snapshot) if snapshot else self._paths.positions
        with storage_errors(path):
            return read_file(path, Positions.decode) if presence.exists(path) else None

    def keep_positions(self, positions: Positions, snapshot: SnapshotName | None = None) -> None:
        """Replaces the data positions of the store or of a pinned snapshot, durably.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, ``STORE_REMOVED``; the old ones stay.
        """
        data = positions.encode()
        if snapshot is not None:
            write_durably(self.snapshots.positions_path(snapshot), data)
            return
        self._check_there()
        write_durably(self._paths.positions, data)
        self.originals[self._paths.positions] = (data,)

    # -- curves -----------------------------------------------------------------------------------

    def read_curves(self, snapshot: SnapshotName | None = None) -> Curves | None:
        """Returns the curves of the store or of a snapshot; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """
        path = self.snapshots.curves_path(snapshot) if snapshot else self._paths.curves
        # A standby that takes over may still be writing the last curves that it received.
        with self._curves_lock, storage_errors(path):
            return read_file(path, decode_curves) if presence.exists(path) else None

    def keep_curves(self, curves: Curves, snapshot: SnapshotName | None = None) -> None:
        """Replaces the curves of the store or of a pinned snapshot. It may run beside commits.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``; the old ones stay.
        """
        if snapshot is not None:
            write_durably(self.snapshots.curves_path(snapshot), encode_curves(curves))
            return
        with self._curves_lock:
            write_durably(self._paths.curves, encode_curves(curves))

    # -- snapshots --------------------------------------------------------------------------------

    def pin(self, cut: Cut) -> None:
        """Keeps a cut as the store's part of the snapshot that is named after it.

        The snapshot is incomplete until `DiskSnapshots.keep`. This may copy the whole model, so it
        may run beside commits.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``; nothing of it counts then.
        """
        record = cut.record
        read_run(self._paths, self._run_id)  # Damage would look like another run's snapshots.
        envelope = self._envelope(record, cut.logs, cut.num_shards, forced=True)
        self.snapshots.pin(SnapshotName(record.term, record.global_step), envelope)

    def restore_snapshot(
        self, name: SnapshotName
    ) -> tuple[RoundRecord, Mapping[int, FragmentState]]:
        """Resumes from the cut of a snapshot, in place of ``load``.

        It takes effect with ``begin_term``; until then nothing has changed. The discarded rounds
        stay in the directories of their terms until they are pruned as usual.

        Raises:
            DilocoError: ``SNAPSHOT_NOT_FOUND`` where there is no complete one of that name;
                ``STORE_CORRUPT`` or ``STORE_LOST`` where it is damaged.
        """
        self.read_run()
        envelope, fragments = self.snapshots.read(name, self._run_id)
        buffers = _read_buffers(self.snapshots.buffers_path(name))
        try:
            self.check()
        except DilocoError as error:
            if error.reason not in {Reason.STORE_CORRUPT, Reason.STORE_LOST}:
                raise
            logger.warning("the rounds after snapshot %s are damaged: %s", name, error.message)
        self.snapshots.put_back(name, envelope)
        self._read_run()  # An empty store has just received the snapshot's description.
        self._kept = [kept for kept in self._kept if kept.record != envelope.record]
        self._kept.append(envelope)
        self._logs.start(envelope)
        self._loaded = self._gone_back = True
        self._restored_buffers = buffers
        return envelope.record, fragments

    # -- damage -----------------------------------------------------------------------------------

    def checks(self) -> Iterator[Check]:
        """Yields the checks of all files that a restart needs, for a `Scrubber`."""
        for tip in self._kept[-1:] if self._loaded else ():
            yield from (partial(self._check_fragment, x) for x in range(len(tip.logs)))
            yield self._check_record
            yield from (partial(self._check_original, path) for path in list(self.originals))

    def _check_fragment(self, fragment: int) -> Damage | None:
        try:
            for tip in self._kept[-1:]:
                for log in tip.logs[fragment : fragment + 1]:
                    check_log(log, self._files.open)
        except UnusableFileError as error:
            problem = f"{self._paths.file(error.file)} {error.problem}"
            return Damage(problem, partial(self._repair_fragment, error.file))
        return None

    def _repair_fragment(self, file: FileId) -> bool:
        """Replaces a fragment's whole log by a checkpoint, since old entries are not in memory."""
        if (tip := self._tip) is None or not any(file in log.files for log in tip.logs):
            return False
        self._lock.check()
        if (state := self._states.get(file.fragment)) is None:
            raise DilocoError(Reason.STORE_CORRUPT, "its fragment is being replaced in memory")
        self._thread.submit(lambda: None).result()  # It may be writing the same checkpoint.
        logs = self._logs.write_checkpoint(file.fragment, state)
        self._unsynced.difference_update(map(self._paths.file, tip.logs[file.fragment].files))
        self._rewrite_tip(logs)
        return True

    def _check_record(self) -> Damage | None:
        for tip in self._kept[-1:]:
            path = self._record_path(tip.record)
            try:
                decode_record(read_if_exists(path) or b"")
            except DilocoError:
                return Damage(f"{path} is damaged or missing", partial(self._repair_record, tip))
        return None

    def _repair_record(self, damaged: Envelope) -> bool:
        if damaged is not self._tip or not self._loaded:
            return False
        self._lock.check()
        self._rewrite_tip(damaged.logs)
        return True

    def _rewrite_tip(self, logs: Sequence[FragmentLog]) -> None:
        """Stores the newest record again. It is as durable as before, and so are the files."""
        envelope = dataclasses.replace(self._kept[-1], logs=tuple(logs))
        write_durably(self._record_path(envelope.record), encode_record(envelope))
        self._kept[-1] = envelope
        self._logs.replace(envelope)
        self._watch(envelope.record, logs)

    def _check_original(self, path: Path) -> Damage | None:
        with contextlib.suppress(OSError), path.open("rb") as content:
            if holds(content, *self.originals.get(path, ())):
                return None
        return Damage(f"{path} is damaged or missing", partial(self._repair_original, path))

    def _repair_original(self, path: Path) -> bool:
        if path not in self.originals or self._check_original(path) is None:
            return False
        self._lock.check()
        write_durably(path, *self.originals[path])
        return True

    # -- writing, in parts ------------------------------------------------------------------------

    def flush(self) -> None:
        """Syncs the newest record and its files, if the durability is ``standby``.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """
        if self._durability == "standby":
            self.sync()

    def sync(self) -> None:
        """Syncs the newest record and its files. Raises DilocoError STORAGE_FAILED."""
        if self._kept:
            newest = self._kept[-1]
            self._sync_files({self._record_path(newest.record), *self._fragment_paths(newest)})

    def _sync_files(self, paths: set[Path]) -> None:
        """Syncs any of these files that have not been synced yet."""
        due = paths & self._unsynced
        sync_all(due)
        self._unsynced -= due

    def _discard(self, paths: list[Path]) -> None:
        """Removes files, newest first; a missing one is fine."""
        for path in reversed(paths):
            with storage_errors(path):
                path.unlink(missing_ok=True)

    def _undo(self, written: list[Path]) -> None:
        """Removes the files of a failed commit if it can; the next commit does the rest."""
        self._stored = None
        with contextlib.suppress(DilocoError):  # the caller reports the first error
            self._files.wait_for_entries()
        try:
            self._discard(written)
        except DilocoError as error:
            logger.warning(
                "the files of a failed round could not be removed yet: %s", error.message
            )

    def close(self) -> None:
        """Releases the store. Calling it again does nothing."""
        self._term = None
        self._loaded = False
        self._thread.shutdown()  # a checkpoint must not be written without the lock
        self._files.close()
        self._lock.release()

    # -- retention --------------------------------------------------------------------------------

    def _prune(self) -> None:
        """Removes old records, then the files that nothing needs any more."""
        tip = self._kept[-1].record
        counted = sum(envelope.record.term == tip.term for envelope in self._kept)
        num_rounds = self._keep_rounds
        if self._durability != "disk":
            if not self.holds_fragments:
                num_rounds = max(num_rounds, _FALLBACK_RECORDS)
            if counted < 2 * num_rounds:
                return
        is_settled = tip.global_step - self._term_began_at > self._num_retained * len(tip.versions)
        before = self._kept
        self._kept = newest_of(before, 1 if is_settled else self._keep_terms, num_rounds)
        records = {self._record_path(envelope.record) for envelope in self._kept}
        needed = self._logs.needed([envelope.logs for envelope in self._kept])
        if self._unsynced:
            self._sync_files(records | set(map(self._paths.file, needed)))
            self._unsynced.clear()
        unneeded = ((self._stored or set()) | self._logs.created) - needed
        dropped = [x.record for x in before if self._record_path(x.record) not in records]
        terms = {file.term for file in unneeded} | {record.term for record in dropped}
        # Listing the directories is slow, and needed only after a load, a failure or a failover.
        if self._stored is None or terms - {tip.term}:
            self._sweep(records | set(map(self._paths.file, needed)))
        else:
            # Paths are removed in reverse order, so that no record outlives its files.
            self._discard_soon([*map(self._paths.file, unneeded), *map(self._record_path, dropped)])
        self._stored = needed
        self._logs.created = set()

    def _discard_soon(self, paths: list[Path]) -> None:
        """Removes files. Freeing blocks can wait for the disk, so a large run defers it."""

        def discard() -> None:
            try:
                self._discard(paths)
            except DilocoError as error:
                self._stored = None
                logger.warning("old rounds could not be removed yet: %s", error.message)

        if paths and any(log.num_bytes >= _LARGE_BYTES for log in self._kept[-1].logs):
            self._background(discard)
        else:
            self._discard(paths)

    def _sweep(self, needed: set[Path], *, keeps_terms: bool = False) -> None:
        """Removes all other records and fragments, and the directories that this empties."""
        for term, directory in self._paths.terms():
            for path in self._paths.content(directory):
                if path not in needed:
                    self._discard([path])
            if not keeps_terms and term != self._kept[-1].record.term and not listing(directory):
                with storage_errors(directory):
                    directory.rmdir()

    def _end_first_install(self) -> None:
        """Notes that the store has a record. From now on, a missing record is an error."""
        with storage_errors(self._paths.unfinished), contextlib.suppress(FileNotFoundError):
            self._paths.unfinished.rmdir()

    def _record_path(self, record: RoundRecord) -> Path:
        return self._paths.record(record.term, record.global_step)

    def _fragment_paths(self, envelope: Envelope) -> set[Path]:
        return {self._paths.file(file) for log in envelope.logs for file in log.files}


def _read_buffers(path: Path) -> BufferSet | None:
    data = read_if_exists(path)
    return None if data is None else BufferSet.from_file(data, path)
