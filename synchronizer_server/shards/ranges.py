"""The ranges that a shard holds: their current states, retained updates and checkpoints."""

import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.kernels import Coded, Vector
from decoupled_diloco.layout import Layout, Range, Share
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage.range_files import Position, RangeFile, Rebuilt, encode_checkpoint
from decoupled_diloco.v1.synchronizer_pb2 import RangeRequest
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.fetches import updates_for
from synchronizer_server.fragments.merger import Merged, shift_to
from synchronizer_server.fragments.updates import KeptCopies, Update, UpdateHistory, without_values
from synchronizer_server.runner import Runner
from synchronizer_server.shards.store import ShardStore
from synchronizer_server.shards.transfer import Incoming, Outgoing
from synchronizer_server.store.range_log import state_bytes
from synchronizer_server.store.scrubbing import Check
from synchronizer_server.store.snapshot_ranges import SnapshotRanges

logger = logging.getLogger(__name__)

Copy = Callable[[int, Version, Version | None], AsyncGenerator[Incoming]]
"""(fragment, version, held version) -> the files that another shard sends for it."""

_NOT_LOADED: Final = Version(0, 0, b"")


@dataclass(frozen=True, slots=True, kw_only=True)
class Workers:
    """Where a shard's blocking work runs.

    Attributes:
        tensors: validates and merges.
        store: writes log entries, and loads versions.
        reads: prepares files for other processes, which must not delay a round.
        snapshots: writes and reads snapshots, which may wait for the network.
        long_reads: runs work on whole states, which no learner's fetch should wait behind.
        scratch: the folder of the copies that are kept for readers; None keeps them in memory.
    """

    tensors: Runner
    store: Runner
    reads: Runner
    snapshots: Runner
    long_reads: Runner
    scratch: Path | None = None


@dataclass(eq=False)
class Ranges:
    """One shard's part of a run. It outlives the connections to the synchronizer.

    A version here is the whole fragment's version, as the synchronizer names it.

    Attributes:
        share: the shard's number among all.
        store: its files.
        num_retained: earlier versions and updates that are kept per fragment.
        prepared: by fragment, a next version that is logged but not committed.
        kept: earlier versions for the readers of cuts.
    """

    layout: Layout
    share: Share
    store: ShardStore
    workers: Workers
    num_retained: int

    def __post_init__(self) -> None:
        self.prepared: dict[int, Merged] = {}
        self._log = self.store.log
        self._history = UpdateHistory(self.num_retained)
        self.kept = KeptCopies(self._history, self.workers.scratch, self.workers.long_reads)
        count = self.layout.num_fragments
        self._history.start([_NOT_LOADED] * count, [without_values(_NOT_LOADED)] * count)

    def num_elements(self, fragment: int) -> int:
        """Returns the length of its range of a fragment. Raises UNKNOWN_FRAGMENT if it has none."""
        return self._range_of(fragment).num_elements

    def _range_of(self, fragment: int) -> Range:
        return self.share.require_range(self.layout, fragment)

    def version(self, fragment: int) -> Version:
        """Returns the current version of a fragment."""
        return self._history.version(fragment)

    def state(self, fragment: int) -> FragmentState:
        """Returns the current state of its range of a fragment."""
        return self._history.state(fragment)

    def precedes(self, fragment: int, position: Position) -> bool:
        """Returns whether a fragment has a current version, and that is older than ``position``."""
        version = self.version(fragment)
        return version != _NOT_LOADED and Position.of(version) < position

    def _file(self, fragment: int, version: Version) -> RangeFile:
        return RangeFile.of(self.share, fragment, version)

    # -- the two phases of a commit ---------------------------------------------------------------

    async def prepare(self, fragment: int, merged: Merged) -> None:
        """Logs a next version. It has no effect until `load` names it."""
        target = self._file(fragment, merged.update.result)
        write = partial(self.store.append, target, merged.state, merged.entry)
        self.prepared.pop(fragment, None)
        await self.workers.store.submit(write)
        self.prepared[fragment] = merged

    async def load(self, fragment: int, version: Version, copy: Copy | None) -> FragmentState:
        """Makes a version current. Uses the prepared state, local files, or else ``copy``.

        Raises:
            DilocoError: STORE_LOST or STORE_CORRUPT without ``copy``; any error of ``copy``.
        """
        self.num_elements(fragment)
        if (merged := self._prepared_at(self._file(fragment, version))) is not None:
            self._make_current(version, merged.state, self.prepared.pop(fragment).update)
        if self.version(fragment) == version:
            return self.state(fragment)
        if copy is not None and not version.global_step:
            # Its own file may be the seed of an abandoned run, which has the same name.
            rebuilt = await self._copy(fragment, version, copy, None)
        else:
            rebuilt = await self._rebuild(fragment, version, copy)
        update = await self.workers.tensors.submit(partial(self._update_of, fragment, rebuilt))
        self._make_current(version, rebuilt.state, update)
        return rebuilt.state

    async def commit(
        self, fragment: int, pinned: Mapping[int, Version], *, is_durable: bool, log_limit: int
    ) -> None:
        """Notes that a record names the current version. If it is durable, older files may go.

        The newest log entries stay for a standby, up to ``log_limit`` times the size of the state.
        """
        target = self._current(fragment)
        state = self.state(fragment)
        pin = Position.of(pinned[fragment]) if fragment in pinned else None

        def commit() -> None:
            if is_durable:
                self._log.prune(target, self.num_retained, log_limit, pin)
            self._log.checkpoint_if_due(self._log.hold(target), state, self.layout.num_fragments)

        await self.workers.store.submit(commit)

    async def _rebuild(self, fragment: int, version: Version, copy: Copy | None) -> Rebuilt:
        """Rebuilds a version from the cheapest source that is intact."""
        target = self._file(fragment, version)
        held = None
        if self.precedes(fragment, target.position):
            held = Rebuilt(Position.of(self.version(fragment)), self.state(fragment))
        try:
            return await self.workers.store.submit(partial(self._log.rebuild, target, held))
        except DilocoError as error:
            if copy is None or error.reason not in (Reason.STORE_LOST, Reason.STORE_CORRUPT):
                raise
        try:
            return await self._copy(fragment, version, copy, held)
        except DilocoError as error:
            if held is None or error.reason is not Reason.STORE_CORRUPT:
                raise
            logger.warning("copying a whole range instead of its log: %s", error.message)
        return await self._copy(fragment, version, copy, None)

    async def _copy(
        self, fragment: int, version: Version, copy: Copy, rebuilt: Rebuilt | None
    ) -> Rebuilt:
        """Copies the log entries after the current version ``rebuilt``, or else the whole range."""
        held = None if rebuilt is None else self.version(fragment)
        async with aclosing(copy(fragment, version, held)) as files:
            async for incoming in files:
                reach(FaultPoint.MID_REPLICATE)
                rebuilt = await self.workers.tensors.submit(partial(incoming.apply, rebuilt))
                write = partial(self.store.write, incoming.file, incoming.content, rebuilt.base)
                await self.workers.store.submit(write)
        if rebuilt is None or rebuilt.position != Position.of(version):
            raise DilocoError(Reason.TRUNCATED, f"version {version} did not arrive")
        return rebuilt

    def _update_of(self, fragment: int, rebuilt: Rebuilt) -> Update:
        """Returns the update that led to a version, with the digests of the range."""
        result = Version(*rebuilt.position, rebuilt.state.digest())
        size = len(rebuilt.state.published)
        if rebuilt.base is None or rebuilt.step is None or rebuilt.update is None:
            return Update.full(fragment, result, rebuilt.state.published)
        codec = rebuilt.step.update_codec
        return Update(
            fragment=fragment,
            base=Version(*rebuilt.base, b""),
            result=result,
            codec=codec.name,
            num_elements=size,
            payload=codec.pack(rebuilt.update, size, compress=False),
        )

    def _make_current(self, version: Version, state: FragmentState, update: Update) -> None:
        current = self.version(update.fragment)
        if update.base is not None and Position.of(update.base) == Position.of(current):
            update = replace(
                update, base=current, result=version, range_digest=update.result.digest
            )
        else:
            update = Update.full(update.fragment, version, state.published)
        self._history.publish(update, state)

    # -- damage -----------------------------------------------------------------------------------

    def checks(self) -> Iterator[Check]:
        """Yields the checks of the files behind each current version, for a `Scrubber`."""
        for fragment in range(self.layout.num_fragments):
            if self.version(fragment) != _NOT_LOADED:
                current = partial(self._current, fragment)
                yield partial(self._log.check, current(), self.state(fragment), current)

    def _current(self, fragment: int) -> RangeFile:
        return self._file(fragment, self.version(fragment))

    # -- earlier versions -------------------------------------------------------------------------

    def state_at(self, fragment: int, version: Version) -> FragmentState:
        """Rebuilds a retained version. It blocks, and raises as `RangeLog`."""
        return self._log.rebuild(self._file(fragment, version)).state

    def shift_from(
        self, fragment: int, base: Version, *, is_previous: bool
    ) -> Callable[[], Vector]:
        """Returns a job that computes `shift_to`, with the same bits even if this process is new.

        The shift is never None, because all shards must ask for the same norms afterwards.
        """
        newest = self._history.newest_update(fragment)
        published = self.state(fragment).published
        target = self._current(fragment)

        def read_update() -> Vector:
            if newest is not None:
                return newest.vector()
            _, _, _, step, update = self._log.rebuild_with_update(target)
            assert step is not None, "it comes from an entry"
            assert update is not None, "it comes from an entry"
            return Coded.of(step.update_codec.format, len(published), update)

        def make() -> Vector:
            read_base = partial(self.state_at, fragment, base)
            shift = shift_to(published, read_base, read_update if is_previous else None)
            return memory.zeros(len(published), np.float32) if shift is None else shift

        return make

    # -- snapshots --------------------------------------------------------------------------------

    async def save(self, fragment: int, version: Version, snapshot: SnapshotRanges) -> None:
        """Writes the current or a pinned version into a snapshot. Raises DilocoError."""
        self._range_of(fragment)
        file = self._file(fragment, version)
        current = self.state(fragment) if self.version(fragment) == version else None

        def write() -> None:
            state = current or self.state_at(fragment, version)
            snapshot.write(file.name, encode_checkpoint(file, state))
            reach(FaultPoint.MID_SNAPSHOT)

        await self.workers.snapshots.submit(write)

    async def restore(self, fragment: int, version: Version, snapshot: SnapshotRanges) -> None:
        """Stores its range of a snapshot's fragment as a checkpoint. Raises DilocoError."""
        read = partial(snapshot.read, self.layout, fragment, version, self._range_of(fragment))
        state = await self.workers.snapshots.submit(read)
        target = self._file(fragment, version)
        await self.workers.store.submit(partial(self.store.append, target, state, None))

    # -- what other processes read ----------------------------------------------------------------

    async def updates(self, wanted: RangeRequest) -> list[Update]:
        """Returns what a watcher asks for. Raises as `updates_for`, or UNKNOWN_FRAGMENT."""
        own = self._range_of(wanted.fragment)
        return await updates_for(self._history, wanted, own, self.workers.reads, self.kept)

    async def files(
        self, fragment: int, version: Version, held: Version | None
    ) -> AsyncGenerator[Outgoing]:
        """Yields the log entries from ``held`` to a version, or else a checkpoint of it.

        Raises:
            DilocoError: as `RangeLog`, if the version is no longer retained or is damaged.
        """
        self._range_of(fragment)
        max_bytes = state_bytes(self.state(fragment))
        target = self._file(fragment, version)
        reads = self.workers.reads
        if held is not None:
            find = partial(self._log.entries_since, target, Position.of(held), max_bytes)
            if entries := await reads.submit(find):
                for file in entries.files:
                    yield await reads.submit(partial(self._entry, file, self._prepared_at(target)))
                return
        reads = self.workers.long_reads
        if self.version(fragment) == version:
            state = self.state(fragment)
        elif (merged := self._prepared_at(target)) is not None:
            state = merged.state
        else:
            state = await reads.submit(partial(self.state_at, fragment, version))
        yield await reads.submit(lambda: Outgoing.of(target, encode_checkpoint(target, state)))

    def _prepared_at(self, file: RangeFile) -> Merged | None:
        merged = self.prepared.get(file.fragment)
        return merged if merged and Position.of(merged.update.result) == file.position else None

    def _entry(self, file: RangeFile, merged: Merged | None) -> Outgoing:
        entry = None if merged is None else merged.entry
        if entry is not None and Position.of(entry.result) == file.position:
            return Outgoing.of(file, [entry.header(), entry.step.gradient])
        with self._log.reading(file) as content:
            return Outgoing.of(file, [content.read()])
