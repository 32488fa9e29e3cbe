"""Begins a run as a branch of another, whose files it only reads.

The parent's snapshot is copied into the branch's own folder, with the branch's identity in place of
the parent's, and is then restored like any other. The branch therefore outlives that snapshot. The
files are not linked, so that damage to one run's file cannot reach the other run.
"""

import dataclasses
import secrets
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.files import storage_errors
from decoupled_diloco.recipes import recipe_of_branch
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.storage.locations import Location, folders_in, names_in, read_blocks
from decoupled_diloco.storage.run_identity import (
    INHERITED_TOKENS_KEY,
    Parent,
    description_file,
    inherited_tokens,
    is_foreign,
    parent_of,
    uid_of,
)
from decoupled_diloco.storage.snapshots import MANIFEST, MARK_SUFFIX, USED_SUFFIX, SnapshotName
from decoupled_diloco.storage.store_format import RUN_FILE, record_name
from decoupled_diloco.values.urls import Url
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.restored_data import drop_data
from synchronizer_server.node.restore import RestoreResult, choose, restore_stores
from synchronizer_server.store.base import Manifest, RunDescription
from synchronizer_server.store.envelope import (
    decode_record,
    decode_run,
    encode_manifest,
    encode_record,
    encode_run,
)
from synchronizer_server.store.files import make_directory, sync_path, write_blocks
from synchronizer_server.store.paths import SNAPSHOTS, StorePaths
from synchronizer_server.store.run_layout import recipe_values
from synchronizer_server.store.snapshots import complete_snapshots


def branch_stores(
    paths: Sequence[Path],
    run_id: str,
    snapshots: Location | None,
    *,
    source: Location,
    choice: str,
    skip_data: str | None = None,
    salt: str = "",
) -> RestoreResult:
    """Initializes empty stores with a new run that begins at another run's snapshot.

    Args:
        paths: the stores of the branch.
        run_id: its id.
        snapshots: its own folder or URL of snapshots; by default the folder in the store.
        source: the parent's folder or URL of snapshots.
        choice: see `restore.choose`.
        skip_data: see `restore.restore_store`.
        salt: random text for the uid, if no other call prepares a store of this branch.

    Raises:
        UsageError: SNAPSHOT_NOT_FOUND; RUN_MISMATCH if a store or ``snapshots`` is in use.
        DilocoError: the snapshot is damaged, or an error of the storage.
    """
    for path in paths:
        if StorePaths(path, 0).records():
            raise _in_use(f"{path} already holds a run", "an empty store")
    manifest = parent_snapshot(source, choice)
    folder = source / str(manifest.name)
    parent, run_uid, files = _relabelled(folder, manifest, run_id, salt or str(snapshots))
    own = snapshots or paths[0] / SNAPSHOTS
    present = [x.name for x in complete_snapshots(own)]
    if any(x != manifest.name or is_foreign(own / str(x), run_uid) for x in present):
        raise _in_use(f"{own} already holds snapshots", "an empty folder for its own")
    if not present:  # Otherwise the branch's other synchronizer has made the copy.
        _copy(folder, own / str(manifest.name), files)
    result = restore_stores(paths, run_id, snapshots, str(manifest.name), skip_data)
    return dataclasses.replace(result, parent=parent, was_discarded=manifest.is_discarded())


def parent_snapshot(source: Location, choice: str) -> Manifest:
    """Returns the snapshot in ``source`` at which a branch begins. Raises as `restore.choose`."""
    if not (manifests := complete_snapshots(source)):
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"there is no complete snapshot in {source}; check --branch-from, or take one of the "
            "parent with `diloco snapshot`",
            snapshot=choice,
        )
    return choose(manifests, choice)


def with_own_data(
    record: RoundRecord, description: RunDescription | None, settings: RunSettings
) -> RoundRecord:
    """Drops the parent's leased data from a branch that has not merged yet, and has other data."""
    parent = parent_of(description)
    if parent is None or SnapshotName.parse(parent.snapshot).global_step != record.global_step:
        return record
    if settings.data_mode == "leases" and settings.data_length in (0, record.data.length):
        return record
    if settings.data_mode == "leases" and record.data.length:
        # Once that data is dropped, nothing shows that the branch's is new.
        extensions = dataclasses.replace(record.extensions, fine_tuned_from=record.global_step + 1)
        record = dataclasses.replace(record, extensions=extensions)
    return drop_data(record, keep_named=settings.data_mode == "leases")


def tokens_at(folder: Location, name: SnapshotName) -> int:
    """Returns the tokens that counted towards ``total_tokens`` at the snapshot in a folder."""
    _, description = _run_of(folder)
    record = decode_record(b"".join(read_blocks(folder / record_name(name.global_step)))).record
    return inherited_tokens(description) + sum(record.tokens_processed_by_learner.values())


def recipe_at(folder: Location) -> dict[str, Any]:
    """Returns the `recipe_values` of the snapshot in a folder."""
    return recipe_values(_run_of(folder)[1])


def _run_of(folder: Location) -> tuple[str, RunDescription]:
    file = folder / RUN_FILE if isinstance(folder, Url) else description_file(folder)
    return decode_run(b"".join(read_blocks(file)))


def _relabelled(
    folder: Location, manifest: Manifest, run_id: str, salt: str
) -> tuple[Parent, str, dict[str, bytes]]:
    """Returns the parent, the branch's uid, and new versions of the files that name the run."""
    record_file = record_name(manifest.name.global_step)
    parent_id, description = _run_of(folder)
    envelope = decode_record(b"".join(read_blocks(folder / record_file)))
    older = parent_of(description)
    parent = Parent(
        run_id=parent_id,
        snapshot=str(manifest.name),
        uids=[uid_of(parent_id, description), *(older.uids if older else ())],
        shards=dict(envelope.record.shards),
        local_steps=dict(envelope.record.local_steps),
    )
    own = parent.describe_branch(description, run_id, salt)
    if isinstance(began := own.get("recipe"), dict):
        own["recipe"] = recipe_of_branch(began)
    own[INHERITED_TOKENS_KEY] = tokens_at(folder, manifest.name)
    # The branch has a fleet of its own. Without participants, the restore frees all data leases.
    record = dataclasses.replace(
        envelope.record,
        run_id=run_id,
        incarnations={},
        shards={},
        local_steps={},
        quorum=0,
        drains=(),
        num_tokens_merged=0,
        tokens_merged_by_learner={},
        tokens_processed_by_learner={},
        accounts={},
        data=dataclasses.replace(envelope.record.data, lost={}, went_back=None),
    )
    manifest = dataclasses.replace(manifest, run_id=run_id, participants={}, left_out={})
    files = {
        RUN_FILE: encode_run(run_id, own),
        record_file: encode_record(dataclasses.replace(envelope, record=record)),  # type: ignore[arg-type]
        MANIFEST: encode_manifest(manifest),
    }
    return parent, uid_of(run_id, own), files


def _copy(source: Location, target: Location, replaced: Mapping[str, bytes]) -> None:
    """Copies a snapshot with some files replaced. Another process may be doing the same."""
    if isinstance(target, Url):
        _write_files(source, target, replaced)
        return
    make_directory(draft := target.with_name(f".{target.name}.{secrets.token_hex(8)}"))
    try:
        _write_files(source, draft, replaced)
        with storage_errors(target):
            sync_path(draft)
            try:
                draft.rename(target)
            except OSError:
                if not presence.exists(target / MANIFEST):
                    raise
            sync_path(target.parent)
    finally:
        shutil.rmtree(draft, ignore_errors=True)


def _write_files(source: Location, target: Location, replaced: Mapping[str, bytes]) -> None:
    for name in sorted({*names_in(source)} - {*folders_in(source)}):
        if name not in replaced and not name.endswith((USED_SUFFIX, MARK_SUFFIX, ".tmp")):
            write_blocks(target / name, read_blocks(source / name), sync=True)
    if MANIFEST not in names_in(source):  # Pruning removes it first.
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND, f"{source} was removed while it was copied; choose another"
        )
    for name, content in replaced.items():
        write_blocks(target / name, [content], sync=True)


def _in_use(problem: str, remedy: str) -> UsageError:
    return UsageError(
        Reason.RUN_MISMATCH,
        f"{problem}; give a new branch {remedy}. A branch that has begun is resumed or restored "
        "like any other run, without naming its parent",
    )
