"""Restores a snapshot: a new term begins at its cut, and newer rounds are discarded."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import shutil
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.urls import Url
from synchronizer_server.core.data.leases import DataLeases
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.store.base import RoundStore
from synchronizer_server.store.disk import DiskStore
from synchronizer_server.store.manifest import Manifest
from synchronizer_server.store.remote_snapshots import STAGING, RemoteSnapshots

logger = logging.getLogger(__name__)

LATEST = "latest"


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreResult:
    """The result of restoring a snapshot.

    Attributes:
        manifest: the snapshot.
        term: the new term.
        num_given_up: number of newer rounds that were discarded; None if they are damaged.
    """

    manifest: Manifest
    term: int
    num_given_up: int | None

    def describe(self) -> str:
        """Returns a summary for the user."""
        rounds = (
            "all newer rounds, which are damaged,"
            if self.num_given_up is None
            else (f"{self.num_given_up} newer rounds")
        )
        return (
            f"restored snapshot {self.manifest.name} as term {self.term}: {rounds} are discarded; "
            "their files stay in the directories of their terms until those are cleaned up"
        )


def choose(manifests: Sequence[Manifest], choice: str) -> Manifest:
    """Returns the snapshot that ``choice`` selects.

    Args:
        manifests: the complete snapshots, oldest first.
        choice: ``latest``, a name (``TERM.STEP``), or a global step. A step selects the snapshot of
            the newest term that has one there.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND, or CONFIG_INVALID for a malformed name.
    """
    if choice == LATEST:
        found = list(manifests)
    elif choice.isascii() and choice.isdecimal():
        found = [m for m in manifests if m.name.global_step == int(choice)]
    else:
        name = SnapshotName.parse(choice)
        found = [m for m in manifests if m.name == name]
    if not found:
        there = ", ".join(str(m.name) for m in manifests) or "none"
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"there is no complete snapshot {choice}; there are: {there}",
            snapshot=choice,
        )
    return found[-1]


def restore_snapshot(store: RoundStore, choice: str, *, term: int = 0) -> RestoreResult:
    """Makes a snapshot the state of the run, from which the synchronizer next starts.

    If a run has several stores, restore all of them with the same term. A store that was left out
    could otherwise be elected and continue from the discarded rounds.

    Args:
        store: a store of the run that no synchronizer is using.
        choice: see ``choose``.
        term: lower bound for the new term.

    Raises:
        DilocoError: an error of ``choose`` or of the store. Nothing has changed in that case.
    """
    manifests = store.snapshots()
    manifest = choose(manifests, choice)
    try:
        loaded = store.load()
    except DilocoError as error:
        logger.warning("the rounds after snapshot %s are damaged: %s", manifest.name, error)
        loaded = None
    record, _ = store.restore_snapshot(manifest.name)
    # An empty store knows the run's terms only from the snapshots.
    term = max(term, 1 + store.highest_term(), 1 + manifests[-1].name.term)
    store.begin_term(
        term,
        dataclasses.replace(
            _data_of(record, manifest, term),
            term=term,
            fragment=None,
            contributions=(),
            dropped=(),
        ),
    )
    given_up = None if loaded is None else max(loaded[0].global_step - record.global_step, 0)
    return RestoreResult(manifest=manifest, term=term, num_given_up=given_up)


def restore_store(
    path: Path, run_id: str, snapshots: Path | Url | None, choice: str
) -> RestoreResult:
    """Like `restore_snapshot`, for a store on disk, which may be empty, and snapshots anywhere."""
    if not isinstance(snapshots, Url):
        with contextlib.closing(DiskStore(path, run_id, snapshots=snapshots)) as store:
            return restore_snapshot(store, choice)
    remote, staging = RemoteSnapshots(snapshots), path / STAGING
    manifests = remote.complete(run_id)
    name = choose(manifests, choice).name
    with contextlib.closing(DiskStore(path, run_id, snapshots=staging)) as store:
        try:
            shutil.rmtree(staging, ignore_errors=True)
            remote.download(name, staging)
            remote.mark_unused(name)
            return restore_snapshot(store, str(name), term=1 + manifests[-1].name.term)
        finally:
            shutil.rmtree(staging, ignore_errors=True)


def _data_of(record: RoundRecord, manifest: Manifest, term: int) -> RoundRecord:
    """Returns the cut's record, keeping only the data leases of the snapshot's learners."""
    if not record.data.num_issued:
        return record
    leases = DataLeases(
        length=record.data.length, lease_length=1, record=record.data, leases=record.leases
    )
    leases.restore_snapshot(str(manifest.name), term, manifest.participants)
    return dataclasses.replace(record, data=leases.record, leases=leases.leases)
