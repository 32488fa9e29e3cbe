"""Snapshots in object storage, with the same names and files as on disk.

The leader pins a snapshot in its store's ``staging`` folder and uploads it from there, the manifest
last. Learners and shards upload their files themselves. Every method blocks on the network, and
raises the errors of `decoupled_diloco.storage.objects`.
"""

import logging
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.run_identity import check_own, uid_at
from decoupled_diloco.storage.snapshots import MANIFEST, SnapshotName, download_cut, mark_of
from decoupled_diloco.values.urls import Url
from synchronizer_server.store.base import Manifest
from synchronizer_server.store.envelope import encode_manifest
from synchronizer_server.store.files import make_directory
from synchronizer_server.store.paths import listing
from synchronizer_server.store.snapshots import (
    check_written,
    complete_snapshots,
    mark_periodic,
    remove_mark,
    retained,
    snapshot_names,
)

logger = logging.getLogger(__name__)


class RemoteSnapshots:
    """The snapshots under one URL, which the synchronizers and learners of a run share."""

    def __init__(self, url: Url) -> None:
        self.url = url

    def complete(self, run_id: str | None = None, owner: Path | None = None) -> list[Manifest]:
        """Returns the complete snapshots, oldest first.

        Args:
            run_id: the id that all must have; None for any.
            owner: a store or snapshot of the run that all must belong to; None for any.

        Raises:
            UsageError: RUN_MISMATCH if a snapshot belongs to another run.
        """
        found = complete_snapshots(self.url)
        for manifest in found:
            if run_id not in (None, manifest.run_id):
                raise UsageError(
                    Reason.RUN_MISMATCH,
                    f"{self.url} holds snapshots of run {manifest.run_id!r}, not {run_id!r}; give "
                    "each run a folder of its own",
                    path=self.url,
                )
            if owner is not None:
                check_own(self.url / str(manifest.name), uid_at(owner))
        return found

    def check(self, run_id: str, owner: Path | None = None) -> None:
        """Raises a `UsageError` if this run cannot use the URL. An outage is only logged."""
        try:
            self.complete(run_id, owner)
        except UsageError:
            raise
        except DilocoError as error:
            logger.warning("snapshots will fail until this is fixed: %s", error.message)
        else:
            objects.check_writable(self.url)

    def claim(self, name: SnapshotName, run_id: str, staging: Path) -> list[Manifest]:
        """Prepares the folder of a pinned snapshot for writing, and returns the other snapshots.

        Raises:
            UsageError: RUN_MISMATCH if the URL belongs to another run.
        """
        others = [x for x in self.complete(run_id, staging / str(name)) if x.name != name]
        objects.remove([self.url / str(name) / MANIFEST])  # A store's backup may repeat a name.
        remove_mark(mark_of(self.url / str(name), name.line))
        return others

    def upload(
        self,
        manifest: Manifest,
        staging: Path,
        keep: int,
        stop: threading.Event,
        on_copied: Callable[[], None] = lambda: None,
    ) -> None:
        """Uploads a pinned snapshot, completes it, and removes outdated snapshots.

        Args:
            manifest: the snapshot.
            staging: the folder of snapshots in which it is pinned.
            keep: number of periodic snapshots to keep, or 0 for a series.
            stop: set to abandon the upload, which then raises SNAPSHOT_FAILED.
            on_copied: called after each file.
        """
        name = manifest.name
        source = staging / str(name)
        folder = self.url / str(name)
        others = self.claim(name, manifest.run_id, staging)
        with storage_errors(source):
            sizes = {path.name: path.stat().st_size for path in listing(source)}
            for file_name in sizes:
                objects.write(folder / file_name, _until(stop, source / file_name))
                on_copied()
        # The leader of a later term may have pruned the files as abandoned.
        if stop.is_set() or not sizes.items() <= objects.sizes(folder).items():
            raise _abandoned()
        check_written(source, folder)
        mark_periodic(folder, is_periodic=not manifest.is_permanent)
        objects.write(folder / MANIFEST, [encode_manifest(manifest)])
        kept = retained([*others, manifest], keep, source)
        try:
            for old in snapshot_names(self.url):
                # An incomplete snapshot with a later name may be another leader's upload.
                if old < name and old.line == name.line and old not in kept:
                    self.drop(old)
        except DilocoError as error:
            logger.warning("old snapshots could not be removed yet: %s", error.message)

    def drop(self, name: SnapshotName) -> None:
        """Removes a snapshot, its manifest first."""
        folder = self.url / str(name)
        file_names = sorted(objects.sizes(folder), key=lambda x: x != MANIFEST)
        objects.remove(folder / x for x in file_names)
        objects.remove_if_empty(folder)

    def make_permanent(self, name: SnapshotName) -> None:
        """Exempts a snapshot from pruning."""
        mark_periodic(self.url / str(name), is_periodic=False)

    def drop_incomplete(self, name: SnapshotName) -> None:
        """Removes what a failed snapshot left. A complete one of that name may be another run's."""
        if not objects.exists(self.url / str(name) / MANIFEST):
            self.drop(name)

    def download(self, name: SnapshotName, snapshots: Path) -> None:
        """Copies a snapshot, without the files of learners and shards, into a local folder."""
        make_directory(target := snapshots / str(name))
        with storage_errors(target):
            download_cut(self.url / str(name), target, with_ranges=False)


def _until(stop: threading.Event, path: Path) -> Iterator[bytes]:
    for block in objects.blocks_of(path):
        if stop.is_set():
            raise _abandoned()
        yield block


def _abandoned() -> DilocoError:
    return DilocoError(
        Reason.SNAPSHOT_FAILED,
        "the upload was abandoned, because the leader changed or its files were removed; take "
        "another snapshot",
    )
