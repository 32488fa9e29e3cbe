"""A synchronizer's durable store: its round records, and without shards its log.

    PATH/run.json                                              the run's description
    PATH/group-000/lock                                        held by the single writer
    PATH/group-000/buffers.bin                                 the model's buffers, if it has any
    PATH/group-000/positions.json                              the position of each data shard
    PATH/group-000/curves.json                                 training losses and evaluations
    PATH/group-000/chronicle.json                              what a report needs besides
    PATH/group-000/first-install/                              there until a standby has a record
    PATH/group-000/log/                                        the `RangeLog` of shard 0 of 1
    PATH/group-000/term-00000001/round-0000000123.json         round record
    PATH/group-000/term-00000001/departed-DIGEST.json          learners that its records share
    PATH/group-000/term-00000001/restoring.json                a snapshot that is yet to be loaded

A record names a version of each fragment, and appears only after those versions are safe in a log:
in the shards' logs, or else in the store's own. A crash in between leaves files that no record
leads to, which later commits remove.

The durability modes:

- ``disk`` syncs every file before ``commit`` or ``install`` returns, so a committed round survives
  a power cut.
- ``async`` leaves a round's files in the page cache. A crash of the process loses nothing. A power
  cut loses at most twice ``keep_rounds`` rounds, because older ones are removed only after a sync.
- ``standby`` is like ``async``, but the leader syncs each round that no standby has acknowledged.
  Rounds are lost only if both machines fail at once.

The seed, the start of a term and a standby's first record of a term are always synced. For a store
whose fragments are in shards, see `synchronizer_server.shards.group`.
"""

import contextlib
import dataclasses
import logging
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final, get_args

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.files import storage_errors
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.curve_files import encode_curves, read_curve_files
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.locations import read_if_exists, remove
from decoupled_diloco.storage.range_files import WHOLE, Position, RangeFile
from decoupled_diloco.storage.records import DAMAGE, read_file
from decoupled_diloco.storage.snapshots import SnapshotName, pending_restore
from decoupled_diloco.storage.store_format import (
    BUFFERS_FILE,
    CURVES_FILE,
    POSITIONS_FILE,
    RESTORING_FILE,
)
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
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.envelope import (
    Durability,
    Envelope,
    decode_record,
    encode_record,
    encode_run,
)
from synchronizer_server.store.files import (
    WriterLock,
    make_directory,
    replacing,
    sync_all,
    sync_path,
    write_durably,
)
from synchronizer_server.store.lineage import load_lineage, newest_num_shards
from synchronizer_server.store.paths import StorePaths, listing
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.range_log import (
    CHECKPOINT_EVERY,
    MAX_UNSYNCED_ROUNDS,
    Background,
    Held,
    RangeLog,
)
from synchronizer_server.store.run_layout import read_run
from synchronizer_server.store.scrubbing import Check, Damage, Originals
from synchronizer_server.store.snapshot_ranges import SnapshotRanges
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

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
        log_limit: see `RangeLog.prune`. The leader sets it for its standbys, from any thread.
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
        self._loaded = False
        self._term: int | None = None
        self._kept: list[Cut] = []  # the records on disk, oldest first
        self._unsynced: set[Path] = set()  # records
        self._written: tuple[Path, ...] = ()  # the tip's files, where this process wrote them
        self._is_swept = False  # whether the terms' directories hold only the kept records
        self._term_began_at = 0  # a global step, as far as this process knows
        self._gone_back = False  # from restore_snapshot until begin_term
        self._restored_buffers: BufferSet | None = None
        self._description: RunDescription | None = None  # valid while the store is loaded
        # Recent states, for repairs. Weak, or a standby that catches up would hold two models.
        self._states = weakref.WeakValueDictionary[RangeFile, FragmentState]()
        self.log_limit = 0
        self.num_loaded = 0
        self._curves_lock = threading.Lock()
        make_directory(self._paths.log)
        self._lock = WriterLock(self._paths.lock, lambda: bool(self._paths.records()))
        self.originals = Originals(self._lock)
        try:
            remove(list(self._paths.temporary()))
            sync_path(self._paths.directory)  # An earlier process may have died before it did.
            self._log = RangeLog(
                self._paths.log, background or self._thread.submit, checkpoint_every
            )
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
        self.originals.read(self._paths.run)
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
            write_durably(self._paths.run, encode_run(self._run_id, description))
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
        return self._load(in_memory=True)

    def check(self) -> Cut | None:
        """Like `load`, but holds only one fragment in memory at a time, and returns the cut."""
        return self._load(in_memory=False) and self.cut()

    def _load(self, *, in_memory: bool) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        self._lock.check()
        self._term = None
        self._kept = []
        self._loaded = False
        self._written = ()
        self._gone_back = False
        self._restored_buffers = None
        self._is_swept = False
        self._unsynced = set()
        self._log.reload()
        self.read_run()  # reports another run's store, or a missing description, first
        lineage, fragments = load_lineage(
            self._paths, self._run_id, in_memory=in_memory, on_fragment=self._count_loaded
        )
        if lineage and lineage[-1].named_files:
            self._convert(lineage[-1])
        elif lineage:
            self._resume(lineage)
        self._loaded = True
        if (tip := self._tip) is None:
            return None
        self._states.update((tip.target(fragment), x) for fragment, x in fragments.items())
        self._term_began_at = tip.record.global_step
        self._end_first_install()
        return tip.record, fragments

    def _resume(self, lineage: Sequence[Envelope]) -> None:
        *older, newest = lineage
        for envelope in older:
            with contextlib.suppress(DilocoError):  # It is not needed, and the next sweep takes it.
                self._kept.append(self._hold(envelope))
        self._kept.append(self._hold(newest))
        if newest.forced:  # Its writer may have died between naming the record and syncing that.
            sync_path(self._paths.term(newest.record.term))
        else:
            self._unsynced.add(self._record_path(newest.record))
            self._log.distrust()

    def _convert(self, old: Envelope) -> None:
        """Moves the fragments of a store from before release 0.9.0 into the log, once."""
        logger.warning(
            "converting %s to this release's format, which earlier releases cannot read", self._root
        )
        self._replace_tip(self._checkpoint_all(old, StoredCut(self._root, old).read))

    def cut(self) -> Cut:
        """Returns the newest record, whose files stay readable while the result lives."""
        return self._kept[-1]

    def _hold(self, envelope: Envelope) -> Cut:
        """Returns the cut of a record. Raises STORE_LOST if the log lacks one of its versions."""
        versions = enumerate(envelope.record.versions if envelope.num_shards == 1 else ())
        held = tuple(self._log.hold(RangeFile.of(WHOLE, *version)) for version in versions)
        return Cut(envelope, self._log, held)

    def state_at(self, fragment: int, version: Version) -> FragmentState:
        """Rebuilds a recent version of a fragment from its files. May be called at any time.

        Raises:
            DilocoError: ``STALE_BASE`` if the version is not retained; as `RangeLog`.
        """
        target = RangeFile.of(WHOLE, fragment, version)
        if self._log.leads_to(target):
            state = self._log.rebuild(target).state
            if state.is_version(version):
                return state
        why = f"the store does not hold version {version} of fragment {fragment}"
        raise DilocoError(Reason.STALE_BASE, why)

    def _count_loaded(self) -> None:
        self.num_loaded += 1

    @property
    def _tip(self) -> Cut | None:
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
        return self._tip is None or self._tip.stored.durability == "disk"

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
                name = SnapshotName(tip.record.term, tip.record.global_step)
                pointer = self.snapshots.ranges(name, tip.num_shards).encode()
                write_durably(self._paths.term(term) / RESTORING_FILE, pointer)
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
        position = Position.of(entry.result)
        is_open = any(tip.record.global_step < position.global_step for tip in self._kept[-1:])
        if self._durability == "disk" and position.term == self._term and is_open:
            self._log.writer.draft(RangeFile(WHOLE, fragment, position, is_entry=True), entry)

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
        """Logs fragments, then writes the record on top of the tip. A failure undoes both."""
        path = self._record_path(record)
        sync = force or self._durability == "disk"
        envelope = self._envelope(record, self._num_shards, forced=sync)
        writer = self._log.writer
        held = dict(enumerate(() if self._tip is None else self._tip.held))
        added: list[RangeFile] = []
        try:
            with writer.urgently():
                remove([path])
                for fragment, state in fragments.items():
                    held[fragment] = self._append(
                        record, fragment, state, entries.get(fragment), added, sync=sync
                    )
                if sync:  # The earlier entries that the record builds on must be durable too.
                    writer.sync()
                data = self._encode(envelope, self._tip)
                with replacing(path, data, sync=sync):
                    writer.wait()
                    if entries or (record.fragment is not None and not self.holds_fragments):
                        reach(FaultPoint.AFTER_LOG)
                if sync:
                    sync_path(path.parent)
        except DilocoError:
            self._undo(path, added)
            raise
        if not sync:
            self._unsynced.add(path)
        self._adopt(Cut(envelope, self._log, tuple(held[x] for x in range(len(held)))), fragments)

    def _encode(self, envelope: Envelope, intact: Cut | None = None) -> bytes:
        """Returns a record's file, after storing its departed learners unless ``intact`` did."""
        record = envelope.record
        if record.parts is None:
            return encode_record(envelope)
        recent, table = record.parts
        if intact is None or _departed_of(intact.record) != _departed_of(record):
            write_durably(self._paths.departed(record.term, table.digest), table.text.encode())
        short = dataclasses.replace(envelope, record=recent, departed=table.digest)  # type: ignore[arg-type]
        return encode_record(short)

    def _append(
        self,
        record: RoundRecord,
        fragment: int,
        state: FragmentState,
        entry: LogEntry | None,
        added: list[RangeFile],
        *,
        sync: bool,
    ) -> Held:
        """Logs a record's version of a fragment. ``added`` gets the files that are new."""
        version = record.versions[fragment]
        target = RangeFile.of(WHOLE, fragment, version)
        stored = None if self._tip is None else self._tip.record.versions[fragment]
        if entry is not None and entry.base != stored:
            entry = None
        files = [target, target.entry_at(target.position)]
        if not any(file in self._log for file in files):
            added.extend(files)
        elif self._has_other_values(target, version):
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"the store holds other values for version {version} of fragment {fragment}: term "
                f"{version.term} has two histories; start this standby with an empty store",
            )
        self._log.append(target, state, entry, sync=sync)
        return self._log.hold(target)

    def _has_other_values(self, target: RangeFile, version: Version) -> bool:
        """Whether writing a version would change one that the newest record builds on."""
        files = () if self._tip is None else self._tip.held[target.fragment].files
        is_needed = any(file.position == target.position for file in files)
        return is_needed and not self._log.rebuild(target).state.is_version(version)

    def _adopt(self, cut: Cut, fragments: Mapping[int, FragmentState]) -> None:
        """Makes a record that has been written the tip. Nothing here can fail its commit."""
        record = cut.record
        if self._tip is None or self._tip.record.term < record.term:
            self._term_began_at = record.global_step
        self._kept.append(cut)
        self._log.writer.discard_drafts(Position(record.term, record.global_step))
        for fragment, state in fragments.items():
            self._states[cut.target(fragment)] = state
            self._log.checkpoint_if_due(cut.held[fragment], state, len(cut.held))
        self._watch(cut)
        try:
            self._end_first_install()
            self._prune()
        except DilocoError as error:
            self._is_swept = False
            logger.warning("old rounds could not be removed yet: %s", error.message)

    def _watch(self, tip: Cut) -> None:
        """Lists the files whose existence the next commit checks, to notice a removed store.

        They are this record, all checkpoints, and the log of the fragment that is merged next.
        """
        logs = tip.held
        following = logs[(tip.record.global_step + 1) % len(logs)].files[1:] if logs else ()
        watched = (*(log.files[0] for log in logs), *following)
        self._written = (self._record_path(tip.record), *map(self._log.path, watched))

    def _envelope(self, record: RoundRecord, num_shards: int, *, forced: bool) -> Envelope:
        return Envelope(
            record=record, durability=self._durability, forced=forced, num_shards=num_shards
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
        self._replace_tip(self._envelope(record, num_shards, forced=True))

    def move_from_shards(self, read: Callable[[int], FragmentState]) -> None:
        """Rewrites the newest record for a store without shards. ``read`` returns a fragment.

        Raises:
            DilocoError: as `move_to_shards` and ``read``.
        """
        self._replace_tip(self._checkpoint_all(self.cut().stored, read))

    def _checkpoint_all(self, stored: Envelope, read: Callable[[int], FragmentState]) -> Envelope:
        """Checkpoints a round's fragments, one at a time. Returns the round as the log holds it."""
        versions = []
        for fragment, version in enumerate(stored.record.versions):
            with storage_errors(self._root):
                state = read(fragment)
            self._log.append(RangeFile.of(WHOLE, fragment, version), state, None)
            versions.append(dataclasses.replace(version, digest=state.digest()))
            self._count_loaded()
            del state  # before the next one is read
        record = dataclasses.replace(stored.record, versions=tuple(versions))
        return Envelope(record=record, durability=stored.durability, forced=True)

    def _replace_tip(self, envelope: Envelope) -> None:
        """Ends a move of the fragments with the one step that counts, which is atomic.

        Before it, new checkpoints have no effect, so an interrupted move just starts again.
        """
        write_durably(self._record_path(envelope.record), self._encode(envelope))
        self._kept = [tip := self._hold(envelope)]
        self._unsynced = set()
        self._sweep(keeps_terms=True)
        self._log.discard(self._log.paths().keys() - {x for log in tip.held for x in log.files})
        remove(directory / RESTORING_FILE for _, directory in reversed(self._paths.terms()))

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
            remove([record.path])
            sync_path(record.path.parent)
        remove(directory / RESTORING_FILE for _, directory in reversed(self._paths.terms()))
        self._kept = []
        self._sweep(keeps_terms=True)
        self._log.discard(self._log.paths())
        self._loaded = False

    # -- rounds that shards have not synced -------------------------------------------------------

    def fallback_records(self) -> list[RoundRecord]:
        """Returns the records that a power cut may have set the shards back to, newest first."""
        tip = self._tip
        if tip is None or self.holds_fragments or tip.stored.durability == "disk":
            return []
        # The first record of a term repeats the versions of the one before.
        distinct = {x.record.versions: x.record for x in self._kept}
        return list(distinct.values())[::-1][:_FALLBACK_RECORDS]

    def fall_back(self, record: RoundRecord) -> None:
        """Removes the records after one of `fallback_records`. Load the store again afterwards."""
        position = record.term, record.global_step
        later = [path for term, step, path in self._paths.records() if (term, step) > position]
        remove(reversed(later))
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
        self.originals.write(self._paths.buffers, *buffers.file_parts())

    def _discard_buffers(self) -> None:
        self.originals.pop(self._paths.buffers, None)
        remove([self._paths.buffers])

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
        path = self._folder_of(snapshot) / POSITIONS_FILE
        with storage_errors(path):
            return read_file(path, Positions.decode) if presence.exists(path) else None

    def keep_positions(self, positions: Positions, snapshot: SnapshotName | None = None) -> None:
        """Replaces the data positions of the store or of a pinned snapshot, durably.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, ``STORE_REMOVED``; the old ones stay.
        """
        data = positions.encode()
        if snapshot is not None:
            write_durably(self._folder_of(snapshot) / POSITIONS_FILE, data)
            return
        self._check_there()
        self.originals.write(self._paths.positions, data)

    # -- curves -----------------------------------------------------------------------------------

    def read_curves(self, snapshot: SnapshotName | None = None) -> Curves | None:
        """Returns the curves of the store or of a snapshot; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """
        path = self._folder_of(snapshot) / CURVES_FILE
        # A standby that takes over may still be writing the last curves that it received.
        with self._curves_lock, storage_errors(path):
            return read_curve_files(path) if presence.exists(path) else None

    def keep_curves(self, curves: Curves, snapshot: SnapshotName | None = None) -> None:
        """Replaces the curves of the store or of a pinned snapshot. It may run beside commits.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``; the old ones stay.
        """
        if snapshot is not None:
            write_durably(self._folder_of(snapshot) / CURVES_FILE, encode_curves(curves))
            return
        with self._curves_lock:
            write_durably(self._paths.curves, encode_curves(curves))
            if curves.chronicle:  # A snapshot has none, so the chronicle outlasts a restore.
                write_durably(self._paths.chronicle, curves.chronicle)

    # -- snapshots --------------------------------------------------------------------------------

    def pin(self, cut: Cut) -> None:
        """Keeps a cut as the store's part of the snapshot that is named after it.

        The snapshot is incomplete until `DiskSnapshots.keep`. This may copy the whole model, so it
        may run beside commits.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``; nothing of it counts then.
        """
        read_run(self._paths, self._run_id)  # Damage would look like another run's snapshots.
        self.snapshots.pin(cut)

    def restore_snapshot(self, name: SnapshotName) -> RoundRecord:
        """Resumes from the cut of a snapshot, in place of ``load`` or after it.

        It takes effect with ``begin_term``; until then nothing has changed. The discarded rounds
        stay in the directories of their terms until they are pruned as usual.

        Raises:
            DilocoError: ``SNAPSHOT_NOT_FOUND`` where there is no complete one of that name;
                ``STORE_CORRUPT`` or ``STORE_LOST`` where it is damaged.
        """
        self.read_run()
        envelope, fragments = self.snapshots.read(name, self._run_id)
        buffers = _read_buffers(self._folder_of(name) / BUFFERS_FILE)
        try:
            if not self._loaded or self._term is not None:  # Or else the caller has just checked.
                self.check()
        except DilocoError as error:
            if error.reason not in DAMAGE:
                raise
            logger.warning("the rounds after snapshot %s are damaged: %s", name, error.message)
        self.snapshots.put_back_run(name)
        self._read_run()
        if envelope.num_shards == 1:
            envelope = self._checkpoint_all(envelope, fragments.read)
        self._kept = [kept for kept in self._kept if kept.record != envelope.record]
        self._kept.append(self._hold(envelope))
        self._loaded = self._gone_back = True
        self._restored_buffers = buffers
        return envelope.record

    # -- damage -----------------------------------------------------------------------------------

    def checks(self) -> Iterator[Check]:
        """Yields the checks of all files that a restart needs, for a `Scrubber`."""
        for tip in self._kept[-1:] if self._loaded else ():
            yield from (partial(self._check_fragment, x) for x in range(len(tip.held)))
            yield self._check_record
            yield from self.originals.checks()

    def _check_fragment(self, fragment: int) -> Damage | None:
        for tip in self._kept[-1:]:
            target = tip.target(fragment)
            state = self._states.get(target)
            if damage := self._log.check(target, state, lambda: self.cut().target(fragment)):
                return Damage(damage.problem, partial(self._repair_fragment, fragment, damage))
        return None

    def _repair_fragment(self, fragment: int, damage: Damage) -> bool:
        self._lock.check()
        if not (self._loaded and damage.repair()):
            return False
        # The next commit must not look for the file that the repair has made needless.
        tip = self.cut()
        held = list(tip.held)
        held[fragment] = self._log.hold(tip.target(fragment))
        self._kept[-1] = dataclasses.replace(tip, held=tuple(held))
        self._watch(self._kept[-1])
        return True

    def _check_record(self) -> Damage | None:
        for tip in self._kept[-1:]:
            path = self._record_path(tip.record)
            try:
                with storage_errors(path):
                    decode_record(read_if_exists(path) or b"", self._paths)
            except DilocoError:
                repair = partial(self._repair_record, tip.stored)
                return Damage(f"{path} is damaged or missing", repair)
        return None

    def _repair_record(self, damaged: Envelope) -> bool:
        if not self._loaded or damaged is not self.cut().stored:
            return False
        self._lock.check()
        write_durably(self._record_path(damaged.record), self._encode(damaged))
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
        self._sync(self._kept[-1:])

    def _sync(self, cuts: Sequence[Cut]) -> None:
        self._log.writer.sync()
        due = self._unsynced & {self._record_path(cut.record) for cut in cuts}
        sync_all(due)
        self._unsynced -= due

    def _undo(self, record: Path, added: Sequence[RangeFile]) -> None:
        """Removes the files of a failed commit if it can; later commits do the rest."""
        self._is_swept = False
        with contextlib.suppress(DilocoError):  # the caller reports the first error
            self._log.writer.wait()
        try:
            remove([record])
            self._log.discard(added)
        except DilocoError as error:
            logger.warning(
                "the files of a failed round could not be removed yet: %s", error.message
            )

    def close(self) -> None:
        """Releases the store. Calling it again does nothing."""
        self._term = None
        self._loaded = False
        self._thread.shutdown()  # a checkpoint must not be written without the lock
        self._log.writer.close()
        self._lock.release()

    # -- retention --------------------------------------------------------------------------------

    def _prune(self) -> None:
        """Removes old records, then the files that nothing needs any more."""
        tip = self._kept[-1].record
        counted = sum(cut.record.term == tip.term for cut in self._kept)
        num_rounds = self._keep_rounds
        if self._durability != "disk":
            if not self.holds_fragments:
                num_rounds = max(num_rounds, _FALLBACK_RECORDS)
            if counted < 2 * num_rounds:
                return
        is_settled = tip.global_step - self._term_began_at > self._num_retained * len(tip.versions)
        dropped, freed = self._keep_newest(1 if is_settled else self._keep_terms, num_rounds)
        # A power cut must leave the kept records whole before anything older goes.
        if self._unsynced:
            self._sync(self._kept)
            self._unsynced.clear()
        # Listing the directories is slow, and needed only after a load, a failure, a failover or a
        # change of the departed.
        if self._is_swept and all(_departed_of(x) == _departed_of(tip) for x in dropped):
            remove(map(self._record_path, reversed(dropped)))
        else:
            self._sweep()
            self._is_swept = True
            freed = set(range(len(self.cut().held)))
        for fragment in sorted(freed):
            self._log.prune(self.cut().target(fragment), self._num_retained, self.log_limit)

    def _keep_newest(self, num_terms: int, num_rounds: int) -> tuple[list[RoundRecord], set[int]]:
        """Keeps only the last records of each of the newest terms.

        Returns:
            The other records, and the fragments of which they held older files.
        """
        before = self._kept
        terms = sorted({cut.record.term for cut in before})[-num_terms:]
        self._kept = [
            cut
            for term in terms
            for cut in [x for x in before if x.record.term == term][-num_rounds:]
        ]
        dropped = [(cut, later) for cut, later in pairwise(before) if cut not in self._kept]
        freed = {
            fragment
            for cut, later in dropped
            for fragment, (old, new) in enumerate(zip(cut.held, later.held, strict=False))
            if old is not new
        }
        return [cut.record for cut, _ in dropped], freed

    def _sweep(self, *, keeps_terms: bool = False) -> None:
        """Removes all but the kept records, and the directories of terms that this empties."""
        kept = {self._record_path(cut.record) for cut in self._kept}
        kept |= {self._paths.departed(*_departed_of(cut.record)) for cut in self._kept}
        for term, directory in self._paths.terms():
            remove(path for path in self._paths.content(directory) if path not in kept)
            if not keeps_terms and term != self.cut().record.term and not listing(directory):
                with storage_errors(directory):
                    directory.rmdir()

    def _end_first_install(self) -> None:
        """Notes that the store has a record. From now on, a missing record is an error."""
        with storage_errors(self._paths.unfinished), contextlib.suppress(FileNotFoundError):
            self._paths.unfinished.rmdir()

    def _folder_of(self, snapshot: SnapshotName | None) -> Path:
        return self.snapshots.directory(snapshot) if snapshot else self._paths.directory

    def _record_path(self, record: RoundRecord) -> Path:
        return self._paths.record(record.term, record.global_step)


def _departed_of(record: RoundRecord) -> tuple[int, str]:
    """Returns a record's term, and the digest of its departed learners if they are apart."""
    return record.term, record.parts[1].digest if record.parts else ""


def _read_buffers(path: Path) -> BufferSet | None:
    data = read_if_exists(path)
    return None if data is None else BufferSet.from_file(data, path)
