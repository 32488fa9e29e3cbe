"""The log in which a leader, a standby or a shard keeps its ranges of the fragments.

A version of a range goes through these steps:

1. `append` writes its log entry, or a checkpoint if no entry leads to it. Nothing refers to that
   file yet, so a crash or a failed round leaves it without effect.
2. The synchronizer writes a round record with the version. That is the commit.
3. `checkpoint_if_due` may write the version's state in the background. A reader stops at the first
   checkpoint that it meets on its way back, so the new file counts as soon as it has its name.
4. Once a later version is committed durably, `prune` removes what no version needs any more.

Readers run beside all this. They `hold` the files that they are about to read.
"""

import logging
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from typing import Final

from decoupled_diloco import presence
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.files import storage_errors
from decoupled_diloco.layout import Share
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.fragment_files import LogEntry, read_entry_base
from decoupled_diloco.storage.locations import remove
from decoupled_diloco.storage.range_files import (
    Position,
    RangeFile,
    RangeFiles,
    Rebuilt,
    apply_file,
    encode_checkpoint,
)
from synchronizer_server.store.files import (
    TEMPORARY_SUFFIX,
    Draft,
    check_range_file,
    sync_all,
    sync_path,
    write_atomic,
    write_durably,
)
from synchronizer_server.store.paths import listing
from synchronizer_server.store.scrubbing import Damage

logger = logging.getLogger(__name__)

CHECKPOINT_EVERY: Final = 16
"""Default merges of a fragment between two of its checkpoints."""

MAX_UNSYNCED_ROUNDS: Final = 7
"""Published rounds that shards may lose in a power cut, unless the durability is ``disk``."""

_LARGE_BYTES: Final = 1 << 16
"""Freeing the blocks of a larger file can wait for the disk, so it is left to the background."""

Background = Callable[[Callable[[], None]], object]
"""Runs a job, at once or later in another thread."""

_PATIENCE: Final = 4
"""The longest pause, as a multiple of the preceding write's time. Without this bound, a run whose
commits never end would never finish a checkpoint, and its logs would fill the disk."""

# Writes the files of a log, so that a round waits for the disk as briefly as it can.
#
# A round waits for five fsyncs, which in sequence can take longer than its merge. A large log entry
# therefore goes through three steps:
#
# 1. `draft` writes and syncs its gradient in a thread, while the outer step still runs.
# 2. `write` hands its header to that thread and returns at once, so the caller can sync the record.
# 3. `wait` returns once the entry is durable. Only then may the record get its name.
#
# A background checkpoint would delay every sync of a round, because a sync waits for all writes
# that the disk has accepted. It therefore writes small slices, and pauses between them for
# `urgently`.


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
            with suppress(RuntimeError):  # The writer has been closed.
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
                with suppress(DilocoError):  # A failed draft has removed itself.
                    self._drafts.pop(file).result().discard()

    def close(self) -> None:
        """Waits for the writes in flight."""
        self._threads.shutdown()

    # -- priority ---------------------------------------------------------------------------------

    @contextmanager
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


def state_bytes(state: FragmentState) -> int:
    """Returns the size of a state. A longer log is not worth sending to a standby."""
    return sum(vector.nbytes for vector in state.all_named().values())


@dataclass(frozen=True, eq=False)
class Held:
    """Files of one range, oldest first, which stay in the log while this object lives."""

    files: Sequence[RangeFile]


class RangeLog(RangeFiles):
    """The checkpoints and log entries in one folder, whose lock the caller holds.

    Calls block. Those that change the log come one at a time, and reads may come from any thread.
    They raise DISK_FULL or STORAGE_FAILED, and STORE_LOST or STORE_CORRUPT for a needed file.

    Args:
        folder: an existing folder on any `Volume`.
        background: writes checkpoints and removes large files.
        checkpoint_every: merges of a fragment between two of its checkpoints.

    Attributes:
        writer: writes and syncs the files.
    """

    def __init__(self, folder: Path, background: Background, checkpoint_every: int) -> None:
        super().__init__(folder, ())
        self.writer = LogWriter(folder)
        self._background = background
        self._every = checkpoint_every
        self._lock = threading.RLock()  # guards changes of the index, and never a disk access
        self._held = defaultdict[tuple[Share, int], weakref.WeakSet[Held]](weakref.WeakSet)
        self._outdated: dict[RangeFile, Path] = {}  # out of the index, but still on the disk
        self._removing = threading.Lock()
        self._checkpointing = threading.Lock()
        self._is_checkpoint_pending = False
        self._entries_per_state: dict[int, int] = {}
        self._has_large_files = False
        for path in listing(folder):
            if path.name.startswith("shard") and path.name.endswith(TEMPORARY_SUFFIX):
                remove([path])
        sync_path(folder)  # An earlier process may have died before it synced its last name.
        self.reload()

    def reload(self) -> None:
        """Looks at the folder again, and forgets what it has read of the files."""
        with self._checkpointing, self._removing:
            self._outdated.clear()
            self._index(listing(self.folder))

    def distrust(self) -> None:
        """Leaves all log entries to the next sync, which an earlier process may have deferred."""
        self.writer.distrust(*(path for file, path in self.paths().items() if file.is_entry))

    # -- reading ----------------------------------------------------------------------------------

    @contextmanager
    def reading(self, file: RangeFile) -> Iterator[BufferedIOBase]:
        """Opens a file, and converts the errors of its reader."""
        with storage_errors(self.path(file)), super().reading(file) as content:
            yield content

    def leads_to(self, target: RangeFile) -> bool:
        """Whether the files of a version have not been pruned."""
        try:
            return bool(self.leading_to(target))
        except DilocoError as error:
            if error.reason is not Reason.STORE_LOST:
                raise
            return False

    def hold(self, target: RangeFile, start: Position | None = None) -> Held:
        """Returns the files that rebuild a version; see `leading_to`."""
        # A new checkpoint may let `prune` take the files between the search and the hold. The next
        # search then finds that checkpoint.
        while (held := self._hold(target, self.leading_to(target, start))) is None:
            pass
        return held

    def _hold(self, target: RangeFile, files: Sequence[RangeFile]) -> Held | None:
        key = target.share, target.fragment
        with self._lock:
            if not self._ranges[key].keys() >= set(files):
                return None
            self._held[key].add(held := Held(files))
        return held

    def _held_beside(self, file: RangeFile) -> set[RangeFile]:
        """Returns the files of the same range that are held."""
        with self._lock:
            return {x for held in self._held[file.share, file.fragment] for x in held.files}

    def rebuild(self, target: RangeFile, start: Rebuilt | None = None) -> Rebuilt:
        """Rebuilds a version, from ``start`` if that is one of its recent ancestors."""
        held = self.hold(target, None if start is None else start.position)
        for file in held.files:
            with self.reading(file) as content:
                start = apply_file(file, content, start)
        assert start is not None, "the first file is a checkpoint"
        return start

    def rebuild_with_update(self, target: RangeFile) -> Rebuilt:
        """Rebuilds a version from its log entry, even if it has a checkpoint."""
        entry = target.entry_at(target.position)
        before = self.rebuild(target.checkpoint_at(self.base_of(entry)))
        with self.reading(entry) as content:
            return apply_file(entry, content, before)

    def entries_since(self, target: RangeFile, start: Position, max_bytes: int) -> Held | None:
        """Returns the entries from ``start`` to a version; None if they are gone or too large."""
        entries = [target.entry_at(target.position)]
        try:
            while entries[-1] in self:
                # A single entry is always smaller than the state, and may be sent from memory.
                if entries[1:] and len(entries) * self._gradient_bytes(entries[-1]) > max_bytes:
                    break
                if (base := self.base_of(entries[-1])) == start:
                    return self._hold(target, entries[::-1])
                entries.append(target.entry_at(base))
        except DilocoError:
            if entries[-1] in self:  # Otherwise it was pruned just before it was opened.
                raise
        return None

    def _gradient_bytes(self, entry: RangeFile) -> int:
        with self.reading(entry) as content:
            return read_entry_base(content)[1]

    # -- writing ----------------------------------------------------------------------------------

    def append(
        self, target: RangeFile, state: FragmentState, entry: LogEntry | None, *, sync: bool = True
    ) -> RangeFile:
        """Logs a version as its ``entry``, or else as a checkpoint. Returns the file."""
        if entry is None:
            self.write(target, encode_checkpoint(target, state), None)
            return target
        file = target.entry_at(target.position)
        gradient = entry.step.gradient
        self.write(file, [entry.header(), gradient], Position.of(entry.base), sync=sync)
        self._entries_per_state[file.fragment] = state_bytes(state) // len(gradient)
        return file

    def write(
        self, file: RangeFile, parts: Sequence[Payload], base: Position | None, *, sync: bool = True
    ) -> None:
        """Writes or replaces a file. Checkpoints are always synced.

        Args:
            file: the file.
            parts: its contents.
            base: the version that it builds on, if it is a log entry.
            sync: see `LogWriter.write`.
        """
        self._rescue(file)
        self._add(file, self.writer.write(file, parts, sync=sync or not file.is_entry), parts)
        if base is not None:
            self._bases[file] = base
        # An earlier attempt at this round may have left the other kind of file, with other values.
        # A file that is held belongs to a committed version instead, to which the store returns.
        other = RangeFile(file.share, file.fragment, file.position, not file.is_entry)
        if other in self._outdated or (other in self and other not in self._held_beside(other)):
            self.discard([other])
            sync_path(self.folder)

    def _add(self, file: RangeFile, path: Path, parts: Sequence[Payload]) -> None:
        self._has_large_files |= sum(map(len, parts)) >= _LARGE_BYTES
        with self._lock:
            self._ranges[file.share, file.fragment][file] = path

    def _rescue(self, file: RangeFile) -> None:
        """Keeps a pending removal from taking a file that is about to be written again."""
        if file in self._outdated:
            with self._removing:
                self._outdated.pop(file, None)

    # -- checkpoints ------------------------------------------------------------------------------

    def checkpoint_if_due(self, log: Held, state: FragmentState, num_fragments: int) -> None:
        """Starts to checkpoint a committed version, given its files and its state.

        Fragments take turns, so that every full sync writes the same share of the model. A fragment
        that has missed its turn is due once its log is longer than the interval.
        """
        newest = log.files[-1]
        num_entries = len(log.files) - 1
        num_syncs = newest.position.global_step // num_fragments
        is_turn = (num_syncs + newest.fragment) % self._every == 0
        is_due = num_entries > 0 and (is_turn or num_entries > self._every)
        if is_due and not self._is_checkpoint_pending:
            self._is_checkpoint_pending = True
            checkpoint = newest.checkpoint_at(newest.position)
            self._background(partial(self._checkpoint_in_background, checkpoint, state))

    def _checkpoint_in_background(self, file: RangeFile, state: FragmentState) -> None:
        try:
            self._checkpoint(file, state)
            reach(FaultPoint.AFTER_CHECKPOINT)
        except Exception as error:  # Any failure must let the next checkpoint start.
            logger.warning(
                "fragment %d was not checkpointed, so its log grows: %s",
                file.fragment,
                error,
                exc_info=not isinstance(error, DilocoError),
            )
        finally:
            self._is_checkpoint_pending = False

    def _checkpoint(self, file: RangeFile, state: FragmentState) -> None:
        parts = encode_checkpoint(file, state)
        with self._checkpointing:  # A repair may write the checkpoint that is in flight.
            self._rescue(file)
            self._add(file, self.writer.write_in_background(file, parts), parts)

    # -- removing ---------------------------------------------------------------------------------

    def prune(
        self,
        committed: RangeFile,
        num_retained: int,
        log_limit: int,
        pinned: Position | None = None,
    ) -> None:
        """Removes the files of a range that a commit has outdated. A failure is only logged.

        Files of later versions stay, because the synchronizer may be about to commit one.

        Args:
            committed: names the version in the newest durable record.
            num_retained: earlier versions that must remain rebuildable.
            log_limit: the newest entries stay for a standby, up to this multiple of the state.
            pinned: a further version that must remain rebuildable.
        """
        needed = set(self._ancestry(committed, num_retained))
        if pinned is not None:
            needed.update(self._ancestry(committed.checkpoint_at(pinned), 0))
        with self._lock:
            existing = self._ranges[committed.share, committed.fragment]
            needed |= self._held_beside(committed)
            if num_spare := log_limit * self._entries_per_state.get(committed.fragment, 0):
                needed.update(sorted(file for file in existing if file.is_entry)[-num_spare:])
            unneeded = existing.keys() - needed
            self._outdate(file for file in unneeded if file.position < committed.position)
        if self._outdated and self._has_large_files:
            self._background(self._remove_or_warn)
        else:
            self._remove_or_warn()

    def _ancestry(self, target: RangeFile, num_retained: int) -> Iterator[RangeFile]:
        """Yields the files that rebuild a version and ``num_retained`` versions before it."""
        existing = self._ranges[target.share, target.fragment]
        position = target.position
        is_rebuildable = False
        while True:
            yield (checkpoint := target.checkpoint_at(position))
            has_checkpoint = checkpoint in existing
            is_rebuildable = is_rebuildable or has_checkpoint
            entry = target.entry_at(position)
            if num_retained <= 0 and (has_checkpoint or entry not in existing):
                return
            num_retained -= 1
            if entry not in existing:
                # A rollback, or a round that stops a frozen piece, has only a checkpoint, which
                # names no base. A late push may still build on the version before it. That is kept
                # only if it was logged, so that whole copies of the state do not pile up.
                earlier = [file.position for file in existing if file.position < position]
                if not earlier or target.entry_at(position := max(earlier)) not in existing:
                    return
                continue
            yield entry
            try:
                position = self.base_of(entry)
            except DilocoError as error:
                # A power cut may have damaged an entry that a checkpoint has replaced.
                if is_rebuildable and error.reason in (Reason.STORE_CORRUPT, Reason.STORE_LOST):
                    return
                raise

    def discard(self, files: Iterable[RangeFile]) -> None:
        """Removes files at once, even if they are held."""
        with self._lock:
            self._outdate(file for file in files if file in self)
        self._remove()

    def _outdate(self, files: Iterable[RangeFile]) -> None:
        for file in sorted(files):
            self._outdated[file] = self._ranges[file.share, file.fragment].pop(file)
            self._bases.pop(file, None)

    def _remove(self) -> None:
        for file in list(self._outdated):
            with self._removing:
                if (path := self._outdated.get(file)) is not None:
                    remove([path])
                    del self._outdated[file]

    def _remove_or_warn(self) -> None:
        try:
            self._remove()
        except DilocoError as error:
            logger.warning("old rounds could not be removed yet: %s", error.message)

    # -- damage -----------------------------------------------------------------------------------

    def check(
        self, target: RangeFile, state: FragmentState | None, newest: Callable[[], RangeFile]
    ) -> Damage | None:
        """Compares the files of a version with their checksums, for a `Scrubber`.

        Args:
            target: names the version.
            state: its state, from which the log is repaired; None if that is not in memory.
            newest: returns the version that the range has by the time of the repair.
        """
        file = None
        try:
            held = self.hold(target)
            for file in held.files:
                with self.reading(file) as content:
                    check_range_file(file, content)
        except DilocoError as error:
            return Damage(error.message, lambda: self._repair(file, target, state, newest()))
        return None

    def _repair(
        self,
        damaged: RangeFile | None,
        target: RangeFile,
        state: FragmentState | None,
        newest: RangeFile,
    ) -> bool:
        """Checkpoints a version, so that neither it nor a later one needs the damaged file."""
        with suppress(DilocoError):  # A log that cannot even be followed needs the checkpoint too.
            if damaged not in self.leading_to(newest):
                return False
        if state is None:
            raise DilocoError(Reason.STORE_CORRUPT, "its fragment is being replaced in memory")
        self._checkpoint(target, state)
        return True
