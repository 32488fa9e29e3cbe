"""Restores or branches from a snapshot. The learners find their checkpoints themselves."""

import contextlib
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason, UsageError, conflict
from decoupled_diloco.recipes import recipe_of_branch
from decoupled_diloco.storage import locations
from decoupled_diloco.storage.run_identity import new_uid, uid_at
from decoupled_diloco.storage.snapshots import part_name
from decoupled_diloco.values.urls import Url
from diloco_fleet.local.prepare import READING
from diloco_fleet.local.settings import Resolved, begun_in, resolve, stored_fleet
from diloco_fleet.run_files import RunFiles

_NOT_INHERITED: Final = frozenset(
    {"run_id", "snapshots", "checkpoints", "port", "corpus_hash", "num_shards", "branch_schedule"}
)
"""The settings that name a run, its folders or its origin, or follow from its data and size."""


def resume_from(
    files: RunFiles,
    run_id: str,
    choice: str,
    show: Callable[[str], None],
    *,
    snapshots: Path | Url | None = None,
    skip_data: str | None = None,
) -> None:
    """Restores a snapshot. No process of the fleet may be running.

    It names each learner whose checkpoint is not in the snapshot. A script may keep it elsewhere.

    Args:
        files: the run directory.
        run_id: id of the run.
        choice: ``latest``, a name or a global step.
        show: shows one message.
        snapshots: folder or URL of the snapshots; by default that of the run directory.
        skip_data: ``discarded``, or with data leases a number of samples to skip.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND or an error of the store. Nothing has changed then.
    """
    # Imported late, so that other commands start quickly.
    from synchronizer_server.node.restore import restore_stores
    from synchronizer_server.store.snapshots import complete_snapshots

    snapshots = snapshots or files.snapshots
    # Restore the standby's store too: both must agree before either leads.
    stores = [x for x in files.stores if presence.exists(x)]
    if not any(map(uid_at, stores)) and not complete_snapshots(snapshots):
        raise UsageError(
            Reason.SNAPSHOT_NOT_FOUND,
            f"there is no snapshot in {snapshots}, and no learner of this run has ever joined; "
            "check --snapshots, or start without --snapshot",
            snapshot=choice,
        )
    result = restore_stores(stores or [files.store_of(0)], run_id, snapshots, choice, skip_data)
    show(result.describe())
    folder = snapshots / str(result.manifest.name)
    names = locations.names_in(folder)
    for learner_id in sorted(result.manifest.participants):
        if (part := folder / part_name(learner_id)).name not in names:
            show(
                f"{learner_id}: its checkpoint is not at {part}; it resumes exactly only if its "
                "script keeps snapshots in a folder of its own"
            )


def branch_from(
    files: RunFiles,
    resolved: Resolved,
    source: Path | Url,
    choice: str,
    *,
    skip_data: str | None = None,
) -> str:
    """Begins a new run at a snapshot in ``source``, and returns a summary. See `resume_from`."""
    from synchronizer_server.node.branch import branch_stores, parent_snapshot, tokens_at

    run = resolved.run.value
    name = parent_snapshot(source, choice).name
    if 0 < run.total_global_steps <= name.global_step:
        raise conflict(
            f"the branch would begin at global step {name.global_step} and end at "
            f"{run.total_global_steps}; give a higher --global-steps, which counts the parent's"
        )
    if run.total_tokens and run.total_tokens <= (num_tokens := tokens_at(source / str(name), name)):
        raise conflict(
            f"the branch would begin after {num_tokens:,} tokens and end at {run.total_tokens:,}; "
            "give a higher --total-tokens, which counts the parent's"
        )
    stores = [x for x in files.stores if presence.exists(x)]
    own = resolved.fleet.value.snapshots or files.snapshots
    result = branch_stores(
        stores,
        run.run_id,
        own,
        source=source,
        choice=str(name),
        skip_data=skip_data,
        salt=new_uid(),
    )
    return f"{result.describe()}. Its own snapshots go to {own}"


def resolve_branch(
    flags: Mapping[str, object], file: Path | None, parent: RunFiles, default_run_id: str
) -> Resolved:
    """Like `resolve`, with the settings of another run wherever no source gives one."""
    unkept = _NOT_INHERITED | frozenset(READING if flags.get("data") else ())
    if not stored_fleet(parent.config).command:
        unkept |= {"data_length"}
    if begun := recipe_of_branch(begun_in(parent)):
        unkept |= {"recipe"}
    return resolve(
        flags,
        os.environ,
        file,
        default_run_id=default_run_id,
        stored=parent.config,
        unkept=unkept,
        begun=begun,
    )


def begun_at(source: Path | Url | None, choice: str) -> dict[str, Any]:
    """Returns the recipe of a snapshot's run, with its values; empty if the restore will fail."""
    from synchronizer_server.node.branch import parent_snapshot, recipe_at

    if source is not None:
        with contextlib.suppress(DilocoError):
            return recipe_at(source / str(parent_snapshot(source, choice).name))
    return {}


def source_of_new_run(resolved: Resolved) -> tuple[Resolved, Path | Url | None]:
    """Handles ``--snapshot`` in a new directory, which begins a branch if the name is new too.

    Returns:
        The settings and the parent's folder of snapshots, which they then lack; or else None.

    Raises:
        UsageError: CONFIG_CONFLICT if the settings name no folder of snapshots.
    """
    from synchronizer_server.store.snapshots import complete_snapshots

    if (snapshots := resolved.fleet.value.snapshots) is None:
        raise conflict(
            "--snapshot requires --resume or --branch-from; if the run directory is lost, give the "
            "run's --name and --snapshots instead"
        )
    found = complete_snapshots(snapshots)
    if not found or found[-1].run_id == resolved.run.value.run_id:
        return resolved, None
    return resolved.with_values("fleet", "default", snapshots=None), snapshots


def snapshots_in(location: Path | Url) -> Path | Url:
    """Returns the folder of snapshots of a run directory, and any other location unchanged."""
    if isinstance(location, Path) and presence.exists((files := RunFiles(location)).config):
        return stored_fleet(files.config).snapshots or files.snapshots
    return location


def list_snapshots(location: Path | Url) -> list[str]:
    """Returns one line per complete snapshot in a folder of snapshots, oldest first."""
    from synchronizer_server.store.snapshots import complete_snapshots

    if not (found := complete_snapshots(location)):
        is_missing = isinstance(location, Path) and not presence.exists(location)
        why = ", because that folder does not exist" if is_missing else ""
        return [f"there is no complete snapshot in {location}{why}"]
    lines = []
    for manifest in found:
        line = f"{manifest.name}  {', '.join(sorted(manifest.participants))}"
        if manifest.left_out:
            out = ", ".join(f"{k} ({v})" for k, v in sorted(manifest.left_out.items()))
            line += f"  left out: {out}"
        if manifest.is_permanent:
            line += "  (never pruned)"
        if manifest.is_discarded():
            line += "  (discarded by a restore)"
        lines.append(line)
    return lines
