"""Restores a snapshot of a local fleet. Its learners find their checkpoints themselves."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.run_identity import uid_at
from decoupled_diloco.storage.snapshots import part_name
from decoupled_diloco.values.urls import Url
from diloco_fleet.run_files import RunFiles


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
        skip_data: with data leases, a number of samples to skip, or ``discarded``.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND or an error of the store. Nothing has changed then.
    """
    # Imported late, so that other commands start quickly.
    from synchronizer_server.node.restore import complete_snapshots, restore_stores

    snapshots = snapshots or files.snapshots
    # Restore the standby's store too: both must agree before either leads.
    stores = [x for x in (files.store_of(0), files.store_of(1)) if x.exists()]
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
    names = objects.sizes(folder) if isinstance(folder, Url) else [x.name for x in folder.iterdir()]
    for learner_id in sorted(result.manifest.participants):
        if (part := folder / part_name(learner_id)).name not in names:
            show(
                f"{learner_id}: its checkpoint is not at {part}; it resumes exactly only if its "
                "script keeps snapshots in a folder of its own"
            )


def list_snapshots(location: Path | Url) -> list[str]:
    """Returns one line per complete snapshot in a folder of snapshots, oldest first."""
    from synchronizer_server.node.restore import complete_snapshots

    found = complete_snapshots(location)
    if not found:
        return [f"there is no complete snapshot in {location}"]
    lines = []
    for manifest in found:
        line = f"{manifest.name}  {', '.join(sorted(manifest.participants))}"
        if manifest.left_out:
            out = ", ".join(f"{k} ({v})" for k, v in sorted(manifest.left_out.items()))
            line += f"  left out: {out}"
        lines.append(line)
    return lines
