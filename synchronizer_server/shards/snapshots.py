"""Has the shards write their ranges into a snapshot, or read them from one.

All shards work at once, each on one fragment at a time. The ranges of a shard that cannot reach the
snapshot pass through the synchronizer, which holds only one of them at a time.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.rpc.limits import time_limit
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import LOST, Group
from synchronizer_server.shards.links import ShardLink, checked
from synchronizer_server.store.snapshot_ranges import SnapshotRanges
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

FIND_TIMEOUT_S: Final = 20.0
"""Seconds that a shard has to find a snapshot. A firewall may drop its requests silently."""

_Command = Callable[[pb.SnapshotRange], pb.ControlRequest]
_Relay = Callable[[int, Range], Awaitable[None]]


@dataclass(eq=False)
class SnapshotTransfer:
    """Copies one snapshot from or to the shards. Its methods raise DilocoError.

    Attributes:
        group: the connection to the shards, which know the run.
        snapshot: the snapshot's range files.
        versions: its version of each fragment.
        runner: runs the synchronizer's own work on the snapshot.
        on_copied: called after each range.
    """

    group: Group
    snapshot: SnapshotRanges
    versions: Sequence[Version]
    runner: Runner
    on_copied: Callable[[], None] = lambda: None

    def __post_init__(self) -> None:
        self._folder = pb.SnapshotFolder(location=self.snapshot.location)
        self._relaying = asyncio.Lock()

    async def save(self) -> None:
        """Writes every range into the snapshot. The shards must keep the versions meanwhile."""
        self._folder.token = await self.runner.submit(self.snapshot.mark)
        await self._copy_all(lambda x: pb.ControlRequest(save=x), self._relay_save)
        await self.runner.submit(partial(self.snapshot.unmark, self._folder.token))

    async def restore(self) -> None:
        """Stores every range in its shard, as a checkpoint."""
        await self._copy_all(lambda x: pb.ControlRequest(restore=x), self._relay_restore)

    async def _relay_save(self, fragment: int, part: Range) -> None:
        file, content = await self.group.read_range(fragment, self.versions[fragment], part)
        await self.runner.submit(partial(self.snapshot.write, file.name, [content]))

    async def _relay_restore(self, fragment: int, part: Range) -> None:
        version = self.versions[fragment]
        read = partial(self.snapshot.read, self.group.layout, fragment, version, part)
        state = await self.runner.submit(read)
        await self.group.write_range(fragment, version, part, state, self.runner)

    async def _copy_all(self, command: _Command, relay: _Relay) -> None:
        tasks = [asyncio.create_task(self._copy(x, command, relay)) for x in self.group.links]
        try:
            await asyncio.gather(*tasks)
        finally:
            await cancel(*tasks)

    async def _copy(self, link: ShardLink, command: _Command, relay: _Relay) -> None:
        remaining = {
            fragment: part
            for fragment in range(len(self.versions))
            for part in self.group.ranges(fragment)
            if part.shard == link.view.number
        }
        silence = f"the storage has not answered it within {FIND_TIMEOUT_S:g} s"
        try:
            async with time_limit(FIND_TIMEOUT_S, silence, Reason.UNAVAILABLE):
                checked(await link.ask(pb.ControlRequest(find_snapshot=self._folder)))
            for fragment in list(remaining):
                order = pb.SnapshotRange(
                    folder=self._folder,
                    fragment=fragment,
                    version=version_to(self.versions[fragment]),
                    num_shards=self.snapshot.num_shards,
                )
                checked(await link.ask(command(order)))
                del remaining[fragment]
                self.on_copied()
        except DilocoError as error:
            link.check()
            logger.warning(
                "shard %d cannot use %s itself, so its ranges pass through the synchronizer: %s",
                link.view.number,
                self.snapshot.folder,
                error.message,
            )
        for fragment, part in remaining.items():
            async with self._relaying:
                await relay(fragment, part)
            self.on_copied()


async def finish_rescue(
    group: Group, snapshots: DiskSnapshots, record: RoundRecord, runner: Runner
) -> None:
    """Has the shards add their ranges to a rescue that has begun, and completes it.

    Raises:
        DilocoError: a shard or the snapshots' folder has failed. The call can be repeated.
    """
    name = SnapshotName(record.term, record.global_step)
    try:
        await group.load(record.versions, ())
    except DilocoError as error:
        if error.reason not in LOST:
            raise
        logger.warning("this replica cannot complete snapshot %s: %s", name, error.message)
        return
    ranges = snapshots.ranges(name, len(group.links))
    await SnapshotTransfer(group, ranges, record.versions, runner).save()
    await runner.submit(partial(snapshots.end_rescue, record))
