"""Keeps a series of snapshots in a standby's store, so that the leader's disk is not the only one.

They hold the hub's state alone. A folder or URL that the synchronizers share makes them needless.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.settings import AUTOMATIC, RunSettings
from synchronizer_server.core.snapshot_series import SnapshotSchedule
from synchronizer_server.runner import Runner
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

POLL_S: Final = 1.0


async def keep_standby_snapshots(
    snapshots: DiskSnapshots, followed: Callable[[], Cut | None], run: RunSettings, runner: Runner
) -> None:
    """Takes snapshots as often as a leader does. Runs until it is cancelled.

    Args:
        snapshots: those of the standby's store.
        followed: returns the store's newest cut; None unless it is in sync with a leader.
        run: settings of the run.
        runner: runs nothing that an acknowledgement waits for.
    """
    schedule = SnapshotSchedule(last := 0, time.monotonic())
    while run.snapshot_every:
        await asyncio.sleep(POLL_S)
        if (cut := followed()) is None:
            continue
        step = cut.record.global_step
        if step < last:  # The run has gone back.
            schedule.on_begun(last := step, time.monotonic())
        is_due = step >= last + run.snapshot_every
        if run.snapshot_every == AUTOMATIC:
            is_due = schedule.is_due(step, len(cut.record.versions), time.monotonic())
        if is_due:
            schedule.on_begun(last := step, time.monotonic())
            try:
                await runner.submit(partial(snapshots.take_alone, cut, run.keep_snapshots))
            except DilocoError as error:
                logger.warning("this standby's snapshot has failed: %s", error.message)
            schedule.on_ended(time.monotonic())
