"""Restores a snapshot of a local fleet: the stores and the learner checkpoints."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage.snapshots import part_name
from decoupled_diloco.values.urls import Url
from diloco_fleet.run_files import RunFiles


def forget_resume(files: RunFiles) -> None:
    """Removes the learner checkpoints that an earlier restore put in place."""
    shutil.rmtree(files.resume_part("").parent, ignore_errors=True)


def resume_from(files: RunFiles, run_id: str, choice: str, show: Callable[[str], None]) -> None:
    """Restores a snapshot. No process of the fleet may be running.

    A learner whose checkpoint is missing starts as a new learner.

    Args:
        files: the run directory.
        run_id: id of the run.
        choice: ``latest``, a name or a global step.
        show: shows one message.

    Raises:
        DilocoError: SNAPSHOT_NOT_FOUND or an error of the store. Nothing has changed then.
    """
    # Imported late, because they import torch.
    from learner_client.checkpoint.files import storage_errors
    from synchronizer_server.node.restore import restore_snapshot
    from synchronizer_server.store.disk import DiskStore

    with ExitStack() as stack:
        # Restore the standby's store too: both must agree before either leads.
        stores = [
            stack.enter_context(closing(DiskStore(path, run_id, snapshots=files.snapshots)))
            for path in (files.store_of(0), files.store_of(1))
            if path.exists()
        ]
        stores = [store for store in stores if store.read_run()]
        if not stores:
            raise UsageError(
                Reason.SNAPSHOT_NOT_FOUND,
                f"there is no snapshot in {files.root}: no learner of this run has ever joined; "
                "resume without --snapshot",
                snapshot=choice,
            )
        term = 1 + max(store.highest_term() for store in stores)
        backs = [restore_snapshot(store, choice, term=term) for store in stores]
    back = max(backs, key=lambda back: back.num_given_up or 0)
    show(back.describe())
    folder = files.snapshots / str(back.manifest.name)
    for learner_id in sorted(back.manifest.participants):
        part, target = folder / part_name(learner_id), files.resume_part(learner_id)
        if not part.is_file():
            show(f"{learner_id}: its checkpoint {part} is missing; it starts as a new learner")
            continue
        with storage_errors(target, "writing"):
            target.parent.mkdir(exist_ok=True)
            # A hard link is safe, because checkpoints are never modified in place.
            try:
                target.hardlink_to(part)
            except OSError:
                shutil.copyfile(part, target)


def list_snapshots(location: Path | Url) -> list[str]:
    """Returns one line per complete snapshot in a folder of snapshots, oldest first."""
    from synchronizer_server.store.paths import StorePaths
    from synchronizer_server.store.remote_snapshots import RemoteSnapshots
    from synchronizer_server.store.snapshots import DiskSnapshots

    if isinstance(location, Url):
        found = RemoteSnapshots(location).complete()
    else:
        found = DiskSnapshots(StorePaths(location.parent, 0, location)).complete()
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
