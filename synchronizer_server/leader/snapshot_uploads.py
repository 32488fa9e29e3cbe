"""Moves the work on snapshots in object storage off the event loop."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.storage.snapshots import SnapshotName
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.remote_snapshots import RemoteSnapshots


@dataclass(frozen=True, slots=True)
class SnapshotUploads:
    """Calls `RemoteSnapshots` on a thread that no round and no pin waits for.

    Attributes:
        remote: the snapshots in object storage.
        staging: the folder within the store in which it pins snapshots.
        runner: runs nothing else.
    """

    remote: RemoteSnapshots
    staging: Path
    runner: Runner

    async def claim(self, name: SnapshotName, run_id: str) -> None:
        """See `RemoteSnapshots.claim`."""
        await self.runner.submit(lambda: self.remote.claim(name, run_id, self.staging))

    async def upload(
        self, manifest: Manifest, keep: int, on_copied: Callable[[], None] = lambda: None
    ) -> None:
        """Uploads a pinned snapshot. Cancelling it, as the end of a term does, stops the upload."""
        stop = threading.Event()
        try:
            await self.runner.submit(
                lambda: self.remote.upload(manifest, self.staging, keep, stop, on_copied)
            )
        finally:
            stop.set()
