"""The interface between the synchronizer and durable storage."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import Final, Protocol

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.buffer_sets import BufferSet
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.storage.run_identity import UID_KEY
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.curves import Curves
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.logs import Cut, Logs
from synchronizer_server.store.manifest import Manifest
from synchronizer_server.store.positions import Positions
from synchronizer_server.store.record_json import record_to_json

RunDescription = dict[str, object]
"""A run's uid, tensor specifications and settings, as JSON values."""

Entries = Mapping[int, LogEntry]
"""By fragment, the step that leads from the stored version to the new one."""

NO_ENTRIES: Final[Entries] = MappingProxyType({})


class RoundStore(Protocol):
    """Keeps round records and fragments. Calls block, and run one at a time unless noted.

    A leader calls ``load``, ``open_run`` once the run's description is known, ``begin_term``, and
    then ``commit`` for the seed and for every round in order. A round may be published once its
    ``commit`` has returned. A standby calls ``install`` instead of the last two, until a failover
    begins a term on its newest record.

    If the first record comes with `ShardedState`s, the store keeps only records, and returns such
    stand-ins for the fragments.
    """

    _logs: Logs

    def read_run(self) -> RunDescription | None:
        """Returns the description kept by ``open_run``, or None.

        Raises:
            DilocoError: ``RUN_MISMATCH`` for another run's store, ``STORE_CORRUPT``,
                ``STORE_LOST`` if rounds exist without it, ``STORAGE_FAILED``.
        """

    def open_run(self, description: RunDescription) -> RunDescription:
        """Stores the description. It cannot change once a record is committed.

        The only exception is described in `is_seeded_again`.

        Returns:
            The stored description, which the caller must compare with its own.

        Raises:
            DilocoError: as ``read_run``; ``DISK_FULL``.
        """

    def highest_term(self) -> int:
        """The highest term that ever began here, with or without a round; 0 if none."""

    def load(self) -> tuple[RoundRecord, dict[int, FragmentState]] | None:
        """Returns the newest complete cut, every fragment of it checked; None in a fresh store.

        Raises:
            DilocoError: ``STORE_CORRUPT`` or ``STORE_LOST`` when what was committed is damaged or
                gone, ``STORAGE_FAILED`` when it cannot be read, ``STORE_REMOVED`` as for
                ``commit``.
        """

    def begin_term(self, term: int, record: RoundRecord | None = None) -> None:
        """Begins a term. Call ``load`` first.

        Args:
            term: above every term that has a record here, and not below ``highest_term``.
            record: the loaded global step and versions under the new term. None only in a
                store without a record, where the seed follows.

        Raises:
            DilocoError: ``STALE_TERM`` when the term is not new; as ``commit``.
        """

    def write_ahead(self, fragment: int, entry: LogEntry) -> None:
        """Starts on a log entry of the current term, so that its ``commit`` takes less time.

        The digest of the entry's result may still change. Nothing counts before the commit, which
        does not depend on this call. It never blocks or raises, and may come from any thread.
        """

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

    def install(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Entries = NO_ENTRIES,
    ) -> None:
        """Stores a record that a standby has received from the leader.

        Whatever the store held before, ``load`` returns this cut afterwards. A term that was
        current here ends. A record of the newest term that the store is past, or holds already,
        changes nothing.

        Args:
            record: seed, round or first record of a term not below ``highest_term``.
            fragments: at least those whose version (digest included) differs from that of the
                newest record here; the others are ignored.
            entries: as for ``commit``.

        Raises:
            DilocoError: ``STALE_TERM`` for a lower term; ``STORE_CORRUPT`` when record and
                fragments do not make a complete cut on top of what is held; ``DISK_FULL``;
                ``STORAGE_FAILED``; ``STORE_REMOVED`` as for ``commit``. The record before then
                stays the newest.
        """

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

    def flush(self) -> None:
        """Syncs the newest record and its files, if the durability is ``standby``.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """

    def read_buffers(self) -> BufferSet | None:
        """Returns the model's buffers as `keep_buffers` kept them, checked; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """

    def keep_buffers(self, buffers: BufferSet) -> None:
        """Replaces the model's buffers, durably. Snapshots hold the set of their moment.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, ``STORE_REMOVED``; the old set stays.
        """

    def read_positions(self, snapshot: SnapshotName | None = None) -> Positions | None:
        """Returns the data positions of the store or of a snapshot; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """

    def keep_positions(self, positions: Positions, snapshot: SnapshotName | None = None) -> None:
        """Replaces the data positions of the store or of a pinned snapshot, durably.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``, ``STORE_REMOVED``; the old ones stay.
        """

    def read_curves(self, snapshot: SnapshotName | None = None) -> Curves | None:
        """Returns the curves of the store or of a snapshot; None without any.

        Raises:
            DilocoError: ``STORE_CORRUPT``, ``STORE_TOO_NEW``, ``STORAGE_FAILED``.
        """

    def keep_curves(self, curves: Curves, snapshot: SnapshotName | None = None) -> None:
        """Replaces the curves of the store or of a pinned snapshot. It may run beside commits.

        Raises:
            DilocoError: ``DISK_FULL``, ``STORAGE_FAILED``; the old ones stay.
        """

    def pin(self, cut: Cut) -> None:
        """Keeps a cut as the store's part of the snapshot that is named after it.

        The snapshot is incomplete until ``keep_snapshot``. This may copy the whole model, so it may
        run beside commits, as may the other methods for snapshots. No other method uses the folder
        of the snapshots, which may hang.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``; nothing of it counts then.
        """

    def keep_snapshot(self, manifest: Manifest, keep: int) -> None:
        """Verifies a pinned snapshot, makes it complete, and removes those that it outdates.

        Args:
            manifest: names the snapshot and its learners.
            keep: number of complete snapshots to keep, at least 1. Older and incomplete ones
                are removed.

        Raises:
            DilocoError: as ``pin``; ``STORE_CORRUPT`` or ``STORE_LOST`` if a file of it is damaged.
                The earlier snapshots are then unchanged.
        """

    def drop_snapshot(self, name: SnapshotName) -> None:
        """Removes a snapshot that is not to be completed; a missing one is fine.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """

    def clean_snapshots(self, term: int) -> None:
        """Removes the snapshots that the terms before ``term`` have left incomplete.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """

    def snapshots(self) -> list[Manifest]:
        """The complete snapshots, oldest first. May be called at any time.

        Raises:
            DilocoError: ``STORAGE_FAILED``.
        """

    def restore_snapshot(
        self, name: SnapshotName
    ) -> tuple[RoundRecord, Mapping[int, FragmentState]]:
        """Resumes from the cut of a snapshot, in place of ``load``.

        It takes effect with ``begin_term``; until then nothing has changed. Newer
        rounds stay in the directories of their terms as long as others of that age.

        Raises:
            DilocoError: ``SNAPSHOT_NOT_FOUND`` where there is no complete one of that name;
                ``STORE_CORRUPT`` or ``STORE_LOST`` where it is damaged.
        """

    def close(self) -> None:
        """Releases the store. Calling it again does nothing."""


def is_seeded_again(kept: RunDescription, given: RunDescription, global_step: int) -> bool:
    """Whether a store at ``global_step`` holds only a seed, and the descriptions differ in the uid.

    A leader can die with a seed that no standby has received. Its successor then draws another uid,
    and the store may adopt that, because it has no training to lose.
    """
    return global_step == 0 and {**kept, UID_KEY: ""} == {**given, UID_KEY: ""}


def snapshot_missing(name: SnapshotName, there: Iterable[Manifest]) -> DilocoError:
    """Returns the error for a missing snapshot."""
    names = ", ".join(str(manifest.name) for manifest in there) or "none"
    return DilocoError(
        Reason.SNAPSHOT_NOT_FOUND,
        f"there is no complete snapshot {name}; there are: {names}",
        snapshot=name,
    )


def check_begin(
    term: int, record: RoundRecord | None, *, tip: RoundRecord | None, highest_term: int
) -> None:
    """Checks the arguments of ``begin_term`` against the newest record ``tip``.

    Raises:
        DilocoError: ``STALE_TERM``.
    """
    assert term >= 1, "terms count from 1"
    lowest = max(highest_term, 1 if tip is None else tip.term + 1)
    if term < lowest:
        raise DilocoError(
            Reason.STALE_TERM,
            f"term {term} cannot begin: the store has seen later terms; use {lowest} or higher",
            term=term,
        )
    assert (record is None) == (tip is None), "a store with rounds is taken over, a fresh one not"
    if record is not None and tip is not None:
        assert record.term == term, "the record belongs to the new term"
        assert record.fragment is None, "a take-over merges no fragment"
        assert record.global_step == tip.global_step, "a take-over goes on at the loaded t"


def check_commit(
    record: RoundRecord,
    fragments: Mapping[int, FragmentState],
    *,
    term: int | None,
    tip: RoundRecord | None,
) -> None:
    """Checks the arguments of ``commit`` against the current term and the newest record.

    Raises:
        DilocoError: ``STALE_TERM``.
    """
    if record.term != term:
        raise DilocoError(
            Reason.STALE_TERM,
            f"round {record.global_step} of term {record.term} cannot be kept: "
            f"the current term is {term}",
            term=record.term,
        )
    if tip is None:
        assert record.fragment is None, "the seed is no round"
        assert set(fragments) == set(range(len(record.versions))), "the seed has all fragments"
    else:
        assert (record.run_id, record.group) == (tip.run_id, tip.group), "a record of another run"
        assert (record.term, record.global_step) > (tip.term, tip.global_step), "t goes up"
        assert set(fragments) == ({record.fragment} - {None}), "a round has its own fragment"
        kept = [p for p in range(len(tip.versions)) if p not in fragments]
        assert len(record.versions) == len(tip.versions), "the number of fragments is fixed"
        assert all(record.versions[p] == tip.versions[p] for p in kept), "other versions stay"
    for fragment, tensors in fragments.items():
        version = record.versions[fragment]
        assert tensors.problem() is None, f"fragment {fragment}: {tensors.problem()}"
        assert (version.term, version.global_step) == (record.term, record.global_step)
        assert tensors.is_version(version), f"fragment {fragment}: digest is not its own"


def check_install(
    record: RoundRecord,
    fragments: Mapping[int, FragmentState],
    *,
    tip: RoundRecord | None,
    highest_term: int,
) -> dict[int, FragmentState] | None:
    """Checks the arguments of ``install`` against the newest record ``tip``.

    Returns:
        The fragments to write; None where the store holds the record, or a later one, already.

    Raises:
        DilocoError: ``STALE_TERM``; ``STORE_CORRUPT``, naming what differs.
    """
    if record.term < highest_term:
        raise DilocoError(
            Reason.STALE_TERM,
            f"round {record.global_step} of term {record.term} cannot be kept: the store knows "
            f"term {highest_term}",
            term=record.term,
        )
    held: dict[int, Version] = {}
    if tip is not None:
        _check_same_run(record, tip)
        if record.term == tip.term and record.global_step <= tip.global_step:
            if record.global_step == tip.global_step and not _is_same(record, tip):
                raise _unfit(record, "the store holds another record of the same term and t")
            return None
        held = dict(enumerate(tip.versions))
    changed = {}
    for fragment, version in enumerate(record.versions):
        if version.may_equal(held.get(fragment)):
            continue
        if fragment not in fragments:
            raise _unfit(
                record,
                f"fragment {fragment} has version {version}, the store {held.get(fragment)}, and "
                "its tensors did not come with it",
            )
        tensors = fragments[fragment]
        if (problem := tensors.problem()) is not None:
            raise _unfit(record, f"fragment {fragment}: {problem}")
        if not tensors.is_version(version):
            raise _unfit(record, f"the published copy of fragment {fragment} is not {version}")
        changed[fragment] = tensors
    return changed


def _is_same(record: RoundRecord, tip: RoundRecord) -> bool:
    """Compares two records. Their digests may differ in kind; see `StandbySupport.applies_log`."""
    is_alike = all(map(Version.may_equal, record.versions, tip.versions))
    return is_alike and record_to_json(replace(record, versions=tip.versions)) == record_to_json(
        tip
    )


def _check_same_run(record: RoundRecord, tip: RoundRecord) -> None:
    for name in ("run_id", "group", "layout_fingerprint"):
        ours = getattr(tip, name)
        theirs = getattr(record, name)
        if ours != theirs:
            raise _unfit(record, f"its {name} is {theirs!r}, the store's {ours!r}")
    if len(record.versions) != len(tip.versions):
        raise _unfit(
            record, f"it has {len(record.versions)} fragments, the store {len(tip.versions)}"
        )


def _unfit(record: RoundRecord, what: str) -> DilocoError:
    return DilocoError(
        Reason.STORE_CORRUPT,
        f"round {record.global_step} of term {record.term} does not fit this store: {what}; "
        "if this persists, start this standby with an empty store",
        term=record.term,
        global_step=record.global_step,
    )
