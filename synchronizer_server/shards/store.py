"""A shard's durable state: finds, writes and removes the files of its ranges."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from io import BufferedIOBase
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Share
from decoupled_diloco.storage.fragment_files import read_entry_base
from decoupled_diloco.storage.range_files import (
    Position,
    RangeFile,
    Rebuilt,
    apply_file,
    files_leading_to,
    read_base,
    using,
)
from decoupled_diloco.storage.store_format import SHARDED_FORMAT, seal, unseal
from synchronizer_server.shards.folder import ShardFolder
from synchronizer_server.store.checking import check_range_file, holds
from synchronizer_server.store.files import storage_errors
from synchronizer_server.store.scrubbing import Check, Damage

logger = logging.getLogger(__name__)

_IDENTITY: Final = "shard.json"
_STORE_ID: Final = "shard.store-id"
_ROOM_TEST: Final = "shard.room"


class RangeStore:
    """The files on a shard's volume. Calls block, and may come from any thread.

    Methods raise what `ShardFolder` raises, and STORE_LOST or STORE_CORRUPT for a needed file.

    Attributes:
        store_id: the id of the synchronizer's store whose run it holds; empty if that is unknown.
        defers_sync: whether log entries become durable only with `sync`.
    """

    def __init__(self, folder: ShardFolder) -> None:
        self._folder = folder
        self._lock = threading.Lock()
        self._files: defaultdict[tuple[Share, int], set[RangeFile]] = defaultdict(set)
        self._bases: dict[RangeFile, Position] = {}
        self._entry_bytes: dict[int, int] = {}  # of each fragment's newest entry
        self._failed_bytes = 0
        self.defers_sync = False
        for file in filter(None, map(RangeFile.parse, folder.names())):
            self._files[file.share, file.fragment].add(file)
        self._originals = {x: self._read_if_exists(x) for x in (_IDENTITY, _STORE_ID)}
        self.store_id = self._originals[_STORE_ID].decode(errors="replace")

    @property
    def has_rounds(self) -> bool:
        """Whether it holds more than a seed."""
        return any(file.position.global_step for file in self._all())

    def shares(self) -> set[Share]:
        """Returns the shares of which it has files."""
        return {file.share for file in self._all()}

    def open_run(self, run_id: str, fingerprint: str) -> None:
        """Binds the store to a run and a layout. Raises RUN_MISMATCH if it has another's rounds."""
        identity = seal({"format": SHARDED_FORMAT, "run_id": run_id, "layout": fingerprint})
        kept = self._originals[_IDENTITY]
        if kept == identity:
            return
        if kept and self.has_rounds:
            other = unseal(kept, (SHARDED_FORMAT,))["run_id"]
            what = "another model" if other == run_id else f"run {other!r}"
            why = f"its store holds {what}; give this shard the run's store, or an empty directory"
            raise DilocoError(Reason.RUN_MISMATCH, why)
        self._folder.write(_IDENTITY, [identity])
        self._originals[_IDENTITY] = identity

    def bind(self, store_id: str) -> None:
        """Records that its files belong to the run in a synchronizer's store."""
        if store_id != self.store_id:
            self._folder.write(_STORE_ID, [store_id.encode()])
            self.store_id = store_id
            self._originals[_STORE_ID] = store_id.encode()

    def checks(self) -> list[Check]:
        """Returns the checks of the files that hold no range, for a `Scrubber`."""
        return [partial(self._check_original, x) for x, data in self._originals.items() if data]

    def _check_original(self, name: str) -> Damage | None:
        with contextlib.suppress(OSError), self._folder.open(name) as content:
            if holds(content, self._originals[name]):
                return None
        return Damage(f"{name} is damaged or missing", partial(self._repair_original, name))

    def _repair_original(self, name: str) -> bool:
        if self._check_original(name) is None:
            return False
        self._folder.write(name, [self._originals[name]])
        return True

    def _read_if_exists(self, name: str) -> bytes:
        with (
            storage_errors(Path(name)),
            contextlib.suppress(FileNotFoundError),
            self._folder.open(name) as file,
        ):
            return file.read()
        return b""

    # -- reading ----------------------------------------------------------------------------------

    def files_leading_to(self, target: RangeFile, held: Position | None = None) -> list[RangeFile]:
        """See `files_leading_to`."""
        return files_leading_to(target, self._of(target), self._base_of, held)

    def entries_since(self, target: RangeFile, held: Position, max_bytes: int) -> list[RangeFile]:
        """Returns the entries from ``held`` to a version; none if they are gone or too large."""
        entries = [target._replace(is_entry=True)]
        existing = self._of(target)
        while entries[-1] in existing:
            # A single entry is always smaller than the state, and may be sent from memory.
            if entries[1:] and len(entries) * self._gradient_bytes(entries[-1]) > max_bytes:
                break
            if (base := self._base_of(entries[-1])) == held:
                return entries[::-1]
            entries.append(entries[-1]._replace(position=base))
        return []

    def rebuild(self, target: RangeFile, held: Rebuilt | None = None) -> Rebuilt:
        """Rebuilds a version, from ``held`` if that is one of its recent ancestors."""
        for file in self.files_leading_to(target, None if held is None else held.position):
            with self._reading(file) as content:
                held = apply_file(file, content, held)
        assert held is not None, "the first file is a checkpoint"
        return held

    def rebuild_with_update(self, target: RangeFile) -> Rebuilt:
        """Rebuilds a version from its log entry, even if it has a checkpoint."""
        entry = target._replace(is_entry=True)
        before = self.rebuild(target._replace(position=self._base_of(entry)))
        with self._reading(entry) as content:
            return apply_file(entry, content, before)

    def check(self, file: RangeFile) -> None:
        """Compares a file with its checksum."""
        with self._reading(file) as content:
            check_range_file(file, content)

    def read(self, file: RangeFile) -> bytes:
        """Returns the contents of a file, unchecked."""
        with self._reading(file) as content:
            return content.read()

    @contextlib.contextmanager
    def _reading(self, file: RangeFile) -> Iterator[BufferedIOBase]:
        with storage_errors(Path(file.name)), using(file), self._folder.open(file.name) as content:
            yield content

    def _gradient_bytes(self, entry: RangeFile) -> int:
        with self._reading(entry) as content:
            return read_entry_base(content)[1]

    def _base_of(self, entry: RangeFile) -> Position:
        if (base := self._bases.get(entry)) is None:
            with self._reading(entry) as content:
                base = self._bases[entry] = read_base(entry, content)
        return base

    def _of(self, file: RangeFile) -> set[RangeFile]:
        """Returns all files of the same range."""
        with self._lock:
            return set(self._files[file.share, file.fragment])

    def _all(self) -> list[RangeFile]:
        with self._lock:
            return [file for files in self._files.values() for file in files]

    # -- writing ----------------------------------------------------------------------------------

    def write(self, file: RangeFile, parts: Sequence[Payload], base: Position | None) -> None:
        """Writes or replaces a file; ``base`` is the version that a log entry builds on."""
        try:
            if file.is_entry and self.defers_sync:
                self._folder.write_unsynced(file.name, parts)
            else:
                self._folder.write(file.name, parts)
        except DilocoError:
            if file.is_entry:
                self._failed_bytes = sum(map(len, parts))
            raise
        if base is not None:
            self._bases[file] = base
            self._entry_bytes[file.fragment] = sum(map(len, parts))
        with self._lock:
            self._files[file.share, file.fragment].add(file)

    def sync(self) -> None:
        """Makes all files survive a power cut."""
        self._folder.sync()

    def discard(self, file: RangeFile) -> None:
        """Removes a file, if it exists. The next `write` makes that durable."""
        if file in self._of(file):
            self._folder.remove(file.name)
            self._forget([file])

    def check_room(self) -> None:
        """After a log entry failed to write, raises until the disk accepts a file of that size."""
        if self._failed_bytes:
            self._folder.write(_ROOM_TEST, [memory.zeros(self._failed_bytes, np.uint8).data])
            self._folder.remove(_ROOM_TEST)
            self._failed_bytes = 0

    def log_length(self, target: RangeFile) -> int:
        """Returns the number of entries after the checkpoint that a version builds on."""
        return len(self.files_leading_to(target)) - 1

    def take_unneeded(
        self, committed: RangeFile, num_retained: int, pinned: Iterable[Position], log_bytes: int
    ) -> list[RangeFile]:
        """Forgets the files that a commit has outdated, and returns them for `remove`.

        Files of later versions stay, because the synchronizer may be about to commit one.

        Args:
            committed: names the version in the newest durable record.
            num_retained: earlier versions that must remain rebuildable.
            pinned: further versions that must remain rebuildable.
            log_bytes: the newest entries stay up to this size, for a standby that lacks them.
        """
        existing = self._of(committed)
        needed = set(self._ancestry(committed, existing, num_retained))
        for position in pinned:
            needed.update(self._ancestry(committed._replace(position=position), existing, 0))
        if entry_bytes := self._entry_bytes.get(committed.fragment):
            entries = sorted((x for x in existing if x.is_entry), reverse=True)
            needed.update(entries[: log_bytes // entry_bytes])
        return self._forget(x for x in existing - needed if x.position < committed.position)

    def take_other_shares(self, share: Share) -> list[RangeFile]:
        """Like `take_unneeded`, for the files from before the number of shards was changed."""
        return self._forget(file for file in self._all() if file.share != share)

    def remove(self, files: Iterable[RangeFile]) -> None:
        """Removes files. A failure is only logged; the files are pruned after the next start."""
        try:
            for file in files:
                if file not in self._of(file):  # else it has been written again
                    self._folder.remove(file.name)
        except DilocoError as error:
            logger.warning("old rounds could not be removed: %s", error.message)

    def _ancestry(
        self, checkpoint: RangeFile, existing: set[RangeFile], num_retained: int
    ) -> Iterator[RangeFile]:
        is_rebuildable = False
        while True:
            yield checkpoint
            is_rebuildable = is_rebuildable or checkpoint in existing
            entry = checkpoint._replace(is_entry=True)
            if entry not in existing or (num_retained <= 0 and checkpoint in existing):
                return
            yield entry
            try:
                checkpoint = checkpoint._replace(position=self._base_of(entry))
            except DilocoError as error:
                # A power cut may have damaged an entry that a checkpoint has replaced.
                if is_rebuildable and error.reason is Reason.STORE_CORRUPT:
                    return
                raise
            num_retained -= 1

    def _forget(self, files: Iterable[RangeFile]) -> list[RangeFile]:
        forgotten = sorted(files)
        with self._lock:
            for file in forgotten:
                self._files[file.share, file.fragment].discard(file)
                self._bases.pop(file, None)
        return forgotten
