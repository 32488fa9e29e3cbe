"""Moves a stored run to another number of shards, before its synchronizer takes any role.

The way always leads through the synchronizer's own store, one fragment at a time. Each move ends
with the atomic replacement of one record, so a move that is interrupted just starts again.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.range_files import StoredShards
from decoupled_diloco.storage.store_format import SHARDS_FOLDER
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import RETRY_S, Group, Shards
from synchronizer_server.shards.norms import check_norms_fit
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.logs import Cut
from synchronizer_server.store.run_layout import layout_from

logger = logging.getLogger(__name__)


async def reshard(
    store: DiskStore, path: Path, shards: Shards | None, settings: RunSettings, runner: Runner
) -> None:
    """Makes the store's newest record name the shards that are configured, or none.

    Args:
        store: the synchronizer's store.
        path: its directory.
        shards: the synchronizer's shards; None if it holds its state itself.
        settings: settings of the run.
        runner: runs the store.

    Raises:
        UsageError: CONFIG_CONFLICT if the stores of the earlier shards are not in reach.
        DilocoError: a store is damaged or full; RUN_MISMATCH if a shard holds another run.
    """
    wanted = 1 if shards is None else len(shards)
    if await runner.submit(store.num_shards) in (None, wanted):
        return
    cut = await runner.submit(store.check)
    if cut is not None and cut.num_shards > 1:
        await runner.submit(partial(_gather, store, path, cut, wanted, settings))
    changes = ChangeLogger(logger)
    while cut is not None and shards is not None:
        try:
            async with shards.connect() as group:
                try:
                    await _distribute(store, group, settings, runner)
                except DilocoError:
                    # Every command of a lost group fails as UNAVAILABLE, whatever the cause was.
                    if group.lost.done():
                        raise group.lost.result() from None
                    raise
                return
        except DilocoError as error:
            if not error.entry.retry:
                raise
            changes.log("shards", str(error.reason), error.message)
        await asyncio.sleep(RETRY_S)


def _gather(store: DiskStore, path: Path, cut: Cut, wanted: int, settings: RunSettings) -> None:
    stored = StoredShards(path, layout_from(store.read_run(), settings), cut.num_shards)
    if stored.missing:
        raise UsageError(
            Reason.CONFIG_CONFLICT,
            f"the run's state lies in {cut.num_shards} shards, but this synchronizer has "
            f"{wanted if wanted > 1 else 'none'}: give --shard-addresses as before. To change "
            f"their number, restore a snapshot first, or link the shards' stores into "
            f"{path / SHARDS_FOLDER}",
        )
    logger.info("gathering the run from the stores of %d shards", cut.num_shards)

    def read(fragment: int) -> FragmentState:
        with ExitStack() as files:
            return stored.open(fragment, cut.record.versions[fragment], files)()

    store.move_from_shards(read)
    if wanted < cut.num_shards:
        logger.info("the stores of shards that are no longer used may be deleted")


async def _distribute(
    store: DiskStore, group: Group, settings: RunSettings, runner: Runner
) -> None:
    if group.foreign:  # even with the same run id and model, each run would prune the other's files
        why = (
            "it holds the rounds of another synchronizer's store, so this run was not moved; "
            "start that shard with an empty directory as its store"
        )
        raise group.foreign[0].blame(DilocoError(Reason.RUN_MISMATCH, why))
    cut, description = store.cut(), await runner.submit(store.read_run)
    assert description is not None, "a record belongs to a run"
    layout = layout_from(description, settings)
    check_norms_fit(layout, settings)
    group.describe(description, layout, settings, term=0)
    logger.info("moving the run into %d shards", len(group.links))
    versions = []
    for fragment, version in enumerate(cut.record.versions):
        state = await runner.submit(partial(cut.state, fragment))
        # Only XXH3 digests can be put together from ranges, and release 0.1.0 stored others.
        versions.append(dataclasses.replace(version, digest=await runner.submit(state.digest)))
        await group.write_state(fragment, version, state, runner)
        del state
    await group.load(versions, ())
    record = dataclasses.replace(cut.record, versions=tuple(versions))
    await runner.submit(partial(store.move_to_shards, record, len(group.links)))
