"""Keeps every fragment as a checkpoint and a log, and checkpoints them in the background.

A round appends its merged gradient to the log of its fragment. Every ``checkpoint_every`` merges,
the fragment's state is written as a new checkpoint. The next record then names that checkpoint
instead of the entries before it, so no crash can leave a record without its files.
"""

from __future__ import annotations

import dataclasses
import logging
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_files import (
    LogEntry,
    checksum_of,
    encode_checkpoint,
    read_entry,
    read_entry_base,
)
from decoupled_diloco.storage.fragment_log import FileId, FragmentLog, UnusableFileError, reading
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.disk_files import DiskFiles
from synchronizer_server.store.envelope import Envelope
from synchronizer_server.store.files import storage_errors
from synchronizer_server.store.log_policy import is_checkpoint_due

logger = logging.getLogger(__name__)

CHECKPOINT_EVERY: Final = 16
"""Default merges of a fragment between two of its checkpoints."""

Background = Callable[[Callable[[], None]], object]
"""Runs a job, at once or later in another thread."""


def at_once(job: Callable[[], None]) -> None:
    """A `Background` without a thread."""
    job()


@dataclass(frozen=True, eq=False)
class KeptEntry:
    """A log entry whose file stays in the store while this object lives."""

    file: FileId


@dataclass(frozen=True, eq=False)
class Cut:
    """A committed record, whose files stay in the store while this object lives. Thread-safe.

    Its methods read files. They raise ``STORE_LOST``, ``STORE_CORRUPT`` or ``STORAGE_FAILED``.
    ``logs`` is empty if shards hold the fragments. ``added`` has the log entries that were
    committed with the record.
    """

    record: RoundRecord
    logs: tuple[FragmentLog, ...]
    files: DiskFiles
    num_shards: int
    added: tuple[KeptEntry, ...] = ()

    def state(self, fragment: int) -> FragmentState:
        """Rebuilds the state of a fragment."""
        return _replay(self.files, self.logs[fragment], self.record.versions[fragment])

    def entries_since(
        self, fragment: int, held: Version, max_bytes: int, kept: Sequence[FileId] = ()
    ) -> tuple[FileId, ...]:
        """Returns the entries from ``held`` to this cut; none if they are gone or too large.

        ``kept`` may name the fragment's last entries, if they reach back beyond its checkpoint.
        """
        known = max(self.logs[fragment].entries, kept, key=len)
        entries = tuple(x for x in known if x.global_step > held.global_step)
        if not entries:
            return ()
        with storage_errors(Path(entries[0].name)), reading(self.files.open, entries[0]) as file:
            base, num_bytes = read_entry_base(file)
        return entries if base == held and num_bytes * len(entries) <= max_bytes else ()

    def entry(self, entry: FileId) -> LogEntry:
        """Reads a log entry."""
        with storage_errors(Path(entry.name)), reading(self.files.open, entry) as file:
            return read_entry(file)


class Logs:
    """The logs of a store's newest record. Only `state_at` may be called from several threads.

    A store whose fragments are in shards has no logs.

    Args:
        files: where checkpoints and entries are kept.
        background: writes checkpoints.
        checkpoint_every: merges of a fragment between two of its checkpoints.
        num_retained: older versions of each fragment that `state_at` can still rebuild.

    Attributes:
        created: files that may have been written, so that the store can remove the unneeded ones.
    """

    def __init__(
        self, files: DiskFiles, background: Background, checkpoint_every: int, num_retained: int
    ) -> None:
        self._files = files
        self._background = background
        self._every = checkpoint_every
        self._num_retained = num_retained
        self._tip: Cut | None = None
        self._recent: list[tuple[tuple[Version, FragmentLog], ...]] = []
        self._cuts: weakref.WeakSet[Cut] = weakref.WeakSet()
        self._kept: weakref.WeakSet[KeptEntry] = weakref.WeakSet()
        self._writing: FileId | None = None
        self._written: FragmentLog | None = None
        self.created: set[FileId] = set()

    def start(self, stored: Envelope | None) -> None:
        """Starts from a loaded record, or from nothing."""
        self._tip = None if stored is None else self._hold(stored)
        pairs = zip(stored.record.versions, stored.logs, strict=False) if stored else ()
        self._recent = [(pair,) for pair in pairs]

    def cut(self) -> Cut:
        """Returns the newest record with its files."""
        assert self._tip is not None, "the store has a record"
        return self._tip

    def state_at(self, fragment: int, version: Version) -> FragmentState:
        """Rebuilds the newest version of a fragment, or a retained one, by its digest.

        Raises:
            DilocoError: ``STALE_BASE`` if it is not retained; as the methods of `Cut`.
        """
        while (log := self._find(fragment, version)) is not None:
            try:
                return _replay(self._files, log, version)
            except UnusableFileError:
                if self._find(fragment, version) is log:  # else a commit removed it meanwhile
                    raise
        raise DilocoError(
            Reason.STALE_BASE, f"the store does not hold version {version} of fragment {fragment}"
        )

    def _find(self, fragment: int, version: Version) -> FragmentLog | None:
        """Finds a version's log. An exact match wins, as equal digests may differ in momentum."""
        recent = self._recent
        held = recent[fragment] if recent else ()
        found = [log for known, log in held if known == version]
        found = found or [log for known, log in held if known.digest == version.digest]
        return found[-1] if found else None

    def needed(self, also: Sequence[Sequence[FragmentLog]] = ()) -> set[FileId]:
        """Returns the files that must stay: all files in use here, and the files of ``also``."""
        logs = {id(log): log for recent in self._recent for _, log in recent}
        for group in (*also, *(cut.logs for cut in self._cuts)):
            logs.update((id(log), log) for log in group)
        files = {log.checkpoint for log in logs.values()}
        files.update(*(log.entries for log in logs.values()))
        files.update(entry.file for entry in self._kept)
        writing = self._writing  # read once, because a failing checkpoint resets it
        return files if writing is None else files | {writing}

    # -- a commit, in this order ------------------------------------------------------------------

    def write(
        self,
        record: RoundRecord,
        fragments: Mapping[int, FragmentState],
        entries: Mapping[int, LogEntry],
        *,
        sync: bool,
    ) -> tuple[FragmentLog, ...]:
        """Writes the changed fragments, and returns the logs that the record is to name.

        A fragment is logged if it has an entry that starts from the stored version. Otherwise its
        state is written as a checkpoint.

        Raises:
            DilocoError: as `DiskFiles.write`; ``STORE_CORRUPT`` if a file in use would be replaced.
        """
        logs = {} if self._tip is None else dict(enumerate(self._tip.logs))
        if (written := self._written) is not None and logs:
            fragment = written.checkpoint.fragment
            logs[fragment] = _shortened(logs[fragment], written)
        for fragment, state in fragments.items():
            version = record.versions[fragment]
            entry = entries.get(fragment)
            held = None if self._tip is None else self._tip.record.versions[fragment]
            is_logged = entry is not None and entry.base == held
            file = FileId(record.term, fragment, version.global_step, is_logged)
            self._claim(file)
            if entry is not None and is_logged:
                assert entry.result == version, "the entry produces the record's version"
                self._files.write(file, [entry.header(), entry.step.gradient], sync=sync)
                appended = (*logs[fragment].entries, file)
                logs[fragment] = dataclasses.replace(logs[fragment], entries=appended)
            else:
                logs[fragment] = self._checkpoint(file, state, record, sync=sync)
        return tuple(logs[fragment] for fragment in range(len(logs)))

    def committed(self, stored: Envelope, fragments: Mapping[int, FragmentState]) -> None:
        """Notes that a record is durable, and starts a checkpoint if one is due."""
        if self._tip is None or not stored.logs:
            self.start(stored)
            return
        record = stored.record
        logs = stored.logs
        added = [KeptEntry(logs[p].entries[-1]) for p in fragments if logs[p].entries]
        self._tip = self._hold(stored, added)
        for fragment in fragments:
            newest = (record.versions[fragment], logs[fragment])
            older = self._recent[fragment] if logs[fragment].entries else ()
            self._recent[fragment] = (*older, newest)[-1 - self._num_retained :]
        # A checkpoint that was finished during this commit waits for the next one.
        if (written := self._written) is not None:
            log = logs[written.checkpoint.fragment]
            if _shortened(log, written) is log:
                self._writing = self._written = None
        for fragment, state in fragments.items():
            if self._writing is None and self._is_due(logs[fragment], len(logs)):
                self._begin_checkpoint(logs[fragment].entries[-1], state, record)

    def write_checkpoint(self, fragment: int, state: FragmentState) -> tuple[FragmentLog, ...]:
        """Checkpoints a fragment's newest version, and returns the logs that name only that file.

        No background checkpoint may be in flight. Raises as `DiskFiles.write`.
        """
        tip = self.cut()
        self.created.add(file := checkpoint_id(tip.record, fragment))
        log = self._checkpoint(file, state, tip.record, sync=True)
        return (*tip.logs[:fragment], log, *tip.logs[fragment + 1 :])

    def replace(self, stored: Envelope) -> None:
        """Notes that the newest record has been stored again, perhaps with other logs."""
        self._tip = self._hold(stored)
        for fragment, newest in enumerate(zip(stored.record.versions, stored.logs, strict=False)):
            self._recent[fragment] = (*self._recent[fragment][:-1], newest)

    def _hold(self, stored: Envelope, added: Sequence[KeptEntry] = ()) -> Cut:
        """Returns a cut whose files are `needed` while it lives."""
        cut = Cut(stored.record, stored.logs, self._files, stored.num_shards, tuple(added))
        self._cuts.add(cut)
        self._kept.update(added)
        return cut

    def _claim(self, file: FileId) -> None:
        logs = (cut.logs[file.fragment] for cut in self._cuts if file.fragment < len(cut.logs))
        if any(file in log.files for log in logs):
            raise DilocoError(
                Reason.STORE_CORRUPT,
                f"{file.name} already exists and belongs to a retained round: term {file.term} has "
                "two histories; start this standby with an empty store",
                path=file.name,
            )
        self.created.add(file)

    # -- checkpoints ------------------------------------------------------------------------------

    def _is_due(self, log: FragmentLog, num_fragments: int) -> bool:
        newest = log.files[-1]
        return is_checkpoint_due(
            newest.fragment,
            newest.global_step,
            log_length=len(log.entries),
            num_fragments=num_fragments,
            every=self._every,
        )

    def _begin_checkpoint(self, entry: FileId, state: FragmentState, record: RoundRecord) -> None:
        self._writing = file = entry._replace(is_entry=False)
        self.created.add(file)

        def write() -> None:
            try:
                written = self._checkpoint(file, state, record, sync=True)
            except Exception as error:  # any failure must let the next checkpoint start
                logger.warning(
                    "fragment %d was not checkpointed, so its log grows: %s",
                    file.fragment,
                    error,
                    exc_info=not isinstance(error, DilocoError),
                )
                self._writing = None
            else:
                reach(FaultPoint.AFTER_CHECKPOINT)
                self._written = written

        self._background(write)

    def _checkpoint(
        self, file: FileId, state: FragmentState, record: RoundRecord, *, sync: bool
    ) -> FragmentLog:
        log, parts = checkpoint_of(file, state, record)
        self._files.write(file, parts, sync=sync)
        return log


def checkpoint_of(
    file: FileId, state: FragmentState, record: RoundRecord
) -> tuple[FragmentLog, list[Payload]]:
    """Returns a log that consists of one checkpoint, and the contents of that file."""
    version = record.versions[file.fragment]
    parts = encode_checkpoint(state, record.run_id, file.fragment, version)
    num_bytes = sum(map(len, parts))
    return FragmentLog(checkpoint=file, num_bytes=num_bytes, checksum=checksum_of(parts)), parts


def checkpoint_id(record: RoundRecord, fragment: int) -> FileId:
    """Returns the file of a new checkpoint of a record's fragment."""
    return FileId(record.term, fragment, record.versions[fragment].global_step, is_entry=False)


def _shortened(log: FragmentLog, checkpoint: FragmentLog) -> FragmentLog:
    """Returns ``log`` rebased on a newer checkpoint, or unchanged if it lacks that version."""
    entry = checkpoint.checkpoint._replace(is_entry=True)
    if entry not in log.entries:
        return log
    return dataclasses.replace(checkpoint, entries=log.entries[log.entries.index(entry) + 1 :])


def _replay(files: DiskFiles, log: FragmentLog, version: Version) -> FragmentState:
    with storage_errors(Path(log.checkpoint.name)):
        return log.replay(files.open, version)
