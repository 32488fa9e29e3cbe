"""Makes a store and its shards agree, before their synchronizer takes any role.

That may mean loading a restored snapshot, moving the run to another number of shards, or discarding
rounds that a shard lost in a power cut. A move ends with the atomic replacement of one record, so
an interrupted move just starts again.
"""

import asyncio
import dataclasses
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.layout import ranges_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.cuts import StoredCut
from decoupled_diloco.storage.store_format import SHARDS_FOLDER
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.values.urls import Url
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.runner import Runner
from synchronizer_server.shards.description import check_norms_fit
from synchronizer_server.shards.group import RETRY_S, Group, Shards
from synchronizer_server.shards.snapshots import SnapshotTransfer, finish_rescue
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.run_layout import layout_from
from synchronizer_server.store.snapshot_ranges import SnapshotRanges

logger = logging.getLogger(__name__)

_PEER_WAIT_TIMEOUTS: Final = 10
"""Lease timeouts for which a store without its snapshot waits for a peer that starts with it."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Resharding:
    """The work on a store and its shards at the start of one synchronizer.

    Attributes:
        path: the store's directory.
        snapshots: its folder or URL of snapshots.
        shards: its shards; None if it holds the fragments itself.
        runner: runs the store.
        peer_positions: asks for each peer's newest term and global step; None without peers.
    """

    store: DiskStore
    path: Path
    snapshots: Path | Url
    shards: Shards | None
    settings: RunSettings
    runner: Runner
    peer_positions: Callable[[], Awaitable[Sequence[tuple[int, int]]]] | None

    async def run(self) -> None:
        """Puts the fragments of the newest record where they are configured to be.

        Raises:
            UsageError: CONFIG_CONFLICT if the stores of the earlier shards are not in reach;
                SNAPSHOT_NOT_FOUND if a restored snapshot is not, and no peer continues the run.
            DilocoError: a store is damaged or full; RUN_MISMATCH if a shard holds another run.
        """
        store = self.store
        submit = self.runner.submit
        stored = await submit(store.num_shards)
        wanted = 1 if self.shards is None else len(self.shards)
        if stored is None or stored == wanted == 1:
            return
        await submit(store.check)
        try:
            snapshot = await submit(self._restored_snapshot)
        except UsageError as error:
            if error.reason is not Reason.SNAPSHOT_NOT_FOUND or not await self._peer_is_ahead():
                raise
            logger.warning(
                "the snapshot that this store was restored from is gone, but a peer has continued "
                "the run; copying the run from its leader instead"
            )
            await submit(store.clear)
            return
        if snapshot is not None:
            await self._with_shards(self._finish_rescues)
            logger.info("loading the snapshot at %s", snapshot.folder)
            if self.shards is None:
                await submit(partial(self._load_snapshot, snapshot))
            await self._with_shards(partial(self._restore, snapshot))
        elif stored != wanted:
            if stored > 1:
                await submit(partial(self._gather, wanted))
            await self._with_shards(self._distribute)
        elif len(records := store.fallback_records()) > 1:
            # The leader or standby meets the same error again, and knows whether it is fatal.
            with suppress(DilocoError):
                await self._with_shards(partial(self._fall_back, records))

    async def _with_shards(self, work: Callable[[Group], Awaitable[None]]) -> None:
        """Does some work with the shards, if there are any, and repeats it if one is lost."""
        changes = ChangeLogger(logger)
        while self.shards is not None:
            try:
                async with self.shards.connect() as group:
                    try:
                        await work(group)
                    except DilocoError:
                        # Every command of a lost group fails as UNAVAILABLE, whatever the cause.
                        if group.lost.done():
                            raise group.lost.result() from None
                        raise
                    return
            except DilocoError as error:
                if not error.entry.retry:
                    raise
                changes.log("shards", str(error.reason), error.message)
            await asyncio.sleep(RETRY_S)

    async def _describe(self, group: Group) -> None:
        description = await self.runner.submit(self.store.read_run)
        assert description is not None, "a record belongs to a run"
        layout = layout_from(description, self.settings)
        check_norms_fit(layout, self.settings)
        group.describe(description, layout, self.settings, term=0)

    async def _begin_move(self, group: Group) -> None:
        # Even with the same run id and model, each run would prune the other's files.
        if group.foreign:
            why = (
                "it holds the rounds of another synchronizer's store, so this run was not moved; "
                "start that shard with an empty directory as its store"
            )
            raise group.foreign[0].blame(DilocoError(Reason.RUN_MISMATCH, why))
        await self._describe(group)
        logger.info("moving the run into %d shards", len(group.links))

    async def _end_move(self, group: Group) -> None:
        record = self.store.cut().record
        await group.load(record.versions, ())
        await self.runner.submit(partial(self.store.move_to_shards, record, len(group.links)))

    # -- from a snapshot that shards wrote --------------------------------------------------------

    def _restored_snapshot(self) -> SnapshotRanges | None:
        """Finds the snapshot. The process that restored it may have had it at another path."""
        if (snapshot := self.store.snapshot_to_load()) is None:
            return None
        own = dataclasses.replace(snapshot, folder=self.snapshots / snapshot.folder.name)
        for candidate in (snapshot, own):
            try:
                candidate.find()
            except DilocoError as error:
                if error.reason is not Reason.SNAPSHOT_NOT_FOUND:
                    raise
            else:
                return candidate
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"the run was restored from {snapshot.folder}, which holds its model but is no longer "
            "there; give the folder of that snapshot with --snapshots, or restore another. If a "
            "peer has continued the run, start that peer first",
        )

    async def _peer_is_ahead(self) -> bool:
        """Whether a peer has continued the restored run, and so can fill this store."""
        if self.peer_positions is None:
            return False
        own_term = self.store.cut().record.term
        for _ in range(_PEER_WAIT_TIMEOUTS):
            if any(term > own_term for term, _ in await self.peer_positions()):
                return True
            await asyncio.sleep(self.settings.lease_timeout_s)
        return False

    def _load_snapshot(self, snapshot: SnapshotRanges) -> None:
        layout = layout_from(self.store.read_run(), self.settings)
        versions = self.store.cut().record.versions

        def read(fragment: int) -> FragmentState:
            (whole,) = ranges_of(layout, fragment, 1)
            state = snapshot.read(layout, fragment, versions[fragment], whole)
            if not state.is_version(versions[fragment]):
                why = f"{snapshot.folder} holds the ranges of another run; restore another snapshot"
                raise DilocoError(Reason.STORE_CORRUPT, why)
            return state

        self.store.move_from_shards(read)

    async def _finish_rescues(self, group: Group) -> None:
        """Keeps the rounds that the restore discards, which only the shards hold."""
        for snapshots in (self.store.snapshots, self.store.snapshots.in_store()):
            for rescue in await self.runner.submit(snapshots.unfinished_rescues):
                if rescue.num_shards == len(group.links) and not group.foreign:
                    await self._describe(group)
                    await finish_rescue(group, snapshots, rescue.record, self.runner)

    async def _restore(self, snapshot: SnapshotRanges, group: Group) -> None:
        versions = self.store.cut().record.versions
        await self._begin_move(group)
        await SnapshotTransfer(group, snapshot, versions, self.runner).restore()
        await self._end_move(group)

    # -- through the synchronizer's store, one fragment at a time ---------------------------------

    def _gather(self, wanted: int) -> None:
        cut = self.store.cut()
        layout = layout_from(self.store.read_run(), self.settings)
        stored = StoredCut(self.path, cut.stored, layout)
        if stored.missing:
            raise conflict(
                f"the run's state lies in {cut.num_shards} shards, but this synchronizer has "
                f"{wanted if wanted > 1 else 'none'}: give --shard-addresses as before. To change "
                f"their number, restore a snapshot first, or link the shards' stores into "
                f"{self.path / SHARDS_FOLDER}"
            )
        logger.info("gathering the run from the stores of %d shards", cut.num_shards)
        self.store.move_from_shards(stored.read)
        if wanted < cut.num_shards:
            logger.info("the stores of shards that are no longer used may be deleted")

    async def _distribute(self, group: Group) -> None:
        cut = self.store.cut()
        await self._begin_move(group)
        for fragment, version in enumerate(cut.record.versions):
            state = await self.runner.submit(partial(cut.state, fragment))
            await group.write_state(fragment, version, state, self.runner)
            del state
        await self._end_move(group)

    # -- after a power cut ------------------------------------------------------------------------

    async def _fall_back(self, records: Sequence[RoundRecord], group: Group) -> None:
        """Returns to the newest record that all shards hold. Without one, nothing changes."""
        await self._describe(group)
        for record in records:
            try:
                await group.load(record.versions, ())
            except DilocoError as error:
                if error.reason not in (Reason.STORE_LOST, Reason.STORE_CORRUPT):
                    raise
                continue
            if record is not records[0]:
                logger.warning(
                    "a shard has lost rounds that were not synced to its disk; resuming from "
                    "round %d instead of %d",
                    record.global_step,
                    records[0].global_step,
                )
                await self.runner.submit(partial(self.store.fall_back, record))
            return
