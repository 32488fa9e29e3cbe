"""``diloco snapshot``: takes a snapshot of a running fleet, or lists or deletes those of a run."""

from functools import partial
from pathlib import Path

import click

from decoupled_diloco import presence
from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import conflict, invalid
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.values.urls import Url, path_or_url
from diloco_fleet.admin.operator_client import describe_snapshot, open_operator, wait_for_snapshot
from diloco_fleet.admin.target import RUN_HELP, fleet_flags, named_place
from diloco_fleet.local.restore import list_snapshots, snapshots_in
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run, folder_of


@click.command(epilog=RUN_HELP)
@click.argument("what", nargs=-1, metavar="[list|delete NAME] [RUN]")
@click.option("--wait/--no-wait", default=True, help="wait for completion")
@click.option(
    "--timeout", "timeout_s", type=SecondsRange(min=0.0), show_default="600 without progress",
    help="seconds to wait for the next round, and again for the learner checkpoints",
)  # fmt: skip
@fleet_flags
def command(what: tuple[str, ...], wait: bool, timeout_s: float | None, **fleet: object) -> None:
    """Take a snapshot of a running fleet, or list or delete a run's snapshots.

    The snapshot is taken at the next committed round, and every learner saves a checkpoint without
    stopping. If the training is over, it holds the final model. `diloco run --resume --snapshot
    NAME` restores it. `diloco snapshot list` shows the complete snapshots in a run directory, or in
    a folder or URL of snapshots. A requested or final snapshot stays until `diloco
    snapshot delete NAME` removes it.
    """
    match what:
        case ("list", *where) if len(where) <= 1:
            click.echo("\n".join(list_snapshots(_find_snapshots(where, fleet))))
        case ("delete", name, *where) if len(where) <= 1:
            # Imported late, so that the other forms start quickly.
            from synchronizer_server.node.restore import delete_snapshot

            delete_snapshot(_find_snapshots(where, fleet), SnapshotName.parse(name))
            click.echo(f"snapshot {name} is deleted")
        case () | (_,) if what != ("delete",):
            click.echo(_take({**fleet, "run": next(iter(what), None)}, timeout_s, wait=wait))
        case _:
            raise invalid(
                f"{' '.join(what)!r} is not understood; `diloco snapshot` takes one, `diloco "
                "snapshot list` shows them, and `diloco snapshot delete NAME` removes one"
            )


def _take(fleet: dict[str, object], timeout_s: float | None, *, wait: bool) -> str:
    show = partial(click.echo, err=True)
    with open_operator(fleet) as client:
        name = client.take_snapshot(timeout_s=timeout_s, show=show)
        if not wait:
            return f"snapshot {name} has begun"
        return describe_snapshot(name, wait_for_snapshot(client, name, timeout_s, show))


def _find_snapshots(where: list[str], fleet: dict[str, object]) -> Path | Url:
    """Returns the folder of snapshots that an argument names, or else that of the run directory."""
    if where:
        location = path_or_url(where[0])
        return snapshots_in(folder_of(location) if isinstance(location, Path) else location)
    place = named_place(fleet) or find_run(RUNS_FOLDER, running=False).root
    if not isinstance(place, Path):
        raise conflict(
            "this reads files: give the run's name or folder, or the snapshots' PATH or URL"
        )
    files = RunFiles(place)
    return snapshots_in(place) if presence.exists(files.config) else files.snapshots
