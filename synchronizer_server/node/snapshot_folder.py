"""Checks that a run may use its folder of snapshots, without depending on that folder."""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco.storage import objects
from decoupled_diloco.storage.run_identity import uid_at
from decoupled_diloco.values.urls import Url
from synchronizer_server.runner import Runner
from synchronizer_server.store.paths import StorePaths
from synchronizer_server.store.remote_snapshots import RemoteSnapshots
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

NEW_RUN_WAIT_S: Final = 5.0
"""Longest wait for the folder with an empty store, when a wrong setting is most likely."""

WAIT_S: Final = 1.0
"""Longest wait for the folder while learners may be waiting."""


@dataclass(frozen=True)
class SnapshotFolder:
    """The folder or URL of a synchronizer's snapshots.

    A check that gets no answer in time passes. Every snapshot repeats it, and fails if it must.

    Attributes:
        location: the folder or URL; None for the folder within the store.
        store: directory of the store.
        runner: reads the folder, and runs nothing that a round waits for.
    """

    location: Path | Url | None
    store: Path
    run_id: str
    runner: Runner

    async def check_at_start(self, *, has_peers: bool) -> None:
        """Raises a `UsageError` for a misconfiguration, or for snapshots of another run."""
        _, global_step = StorePaths(self.store, 0).newest()
        if global_step:
            # A damaged description gets its own error when the store is loaded.
            await self._check(WAIT_S, any_owner=uid_at(self.store) is None)
        else:
            # With peers, this may be a new standby of the run that took the snapshots.
            await self._check(NEW_RUN_WAIT_S, any_owner=has_peers)

    async def check_before_seed(self) -> None:
        """Like `check_at_start`, once it is certain that this store begins a run."""
        await self._check(WAIT_S, any_owner=False)

    async def _check(self, wait_s: float, *, any_owner: bool) -> None:
        location = self.location
        check: Callable[[], None]
        if isinstance(location, Url):
            objects.require_backend(location)  # The slow import must not use up the wait.
            owner = None if any_owner else self.store
            check = partial(RemoteSnapshots(location).check, self.run_id, owner)
        elif location is None or any_owner:
            return
        else:
            check = DiskSnapshots(StorePaths(self.store, 0, location)).check_owner
        try:
            await asyncio.wait_for(self.runner.submit(check), wait_s)
        except TimeoutError:
            logger.warning("%s has not answered within %g s; not waiting for it", location, wait_s)
