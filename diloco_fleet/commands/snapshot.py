"""``diloco snapshot``: takes a consistent snapshot of a running fleet, or lists those of a run."""

from __future__ import annotations

from pathlib import Path

import click

from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.values.urls import Url, path_or_url
from diloco_fleet.admin.operator_client import open_operator
from diloco_fleet.admin.snapshots import describe_snapshot, wait_for_snapshot
from diloco_fleet.admin.target import cluster_flag, fleet_options
from diloco_fleet.local.restore import list_snapshots, snapshots_in
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run


@click.command()
@click.argument("what", nargs=-1, metavar="[list [PATH|URL]]")
@click.option("--wait/--no-wait", default=True, show_default=True, help="wait for completion")
@click.option(
    "--timeout", "timeout_s", type=SecondsRange(min=0.0), show_default="600 without progress",
    help="seconds to wait for the next round, and again for the learner checkpoints",
)  # fmt: skip
@fleet_options
def command(what: tuple[str, ...], wait: bool, timeout_s: float | None, **fleet: object) -> None:
    """Take a consistent snapshot of a running fleet, or list a run's snapshots.

    The snapshot is taken at the next committed round, and every learner saves a checkpoint without
    stopping. If the training is over, it holds the final model. `diloco run --resume --snapshot
    NAME` restores it. `diloco snapshot list` shows the complete snapshots in a run directory, or in
    the folder of snapshots at PATH or URL.
    """
    if len(what) == 2 and what[0] == "list":
        click.echo("\n".join(list_snapshots(snapshots_in(path_or_url(what[1])))))
        return
    if what == ("list",):
        run_dir = fleet["run_dir"]
        if fleet["address"] is not None or cluster_flag(fleet):
            raise UsageError(
                Reason.CONFIG_CONFLICT,
                "list reads a run directory: give --run-dir, or the snapshots' PATH or URL",
            )
        files = (
            RunFiles(run_dir) if isinstance(run_dir, Path) else find_run(RUNS_FOLDER, running=False)
        )
        click.echo("\n".join(list_snapshots(_snapshots_of(files))))
        return
    if what:
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{' '.join(what)!r} is not understood; `diloco snapshot` takes one, `diloco snapshot "
            "list` shows them",
        )
    with open_operator(fleet) as client:
        name = client.take_snapshot(timeout_s=timeout_s, show=_show)
        if not wait:
            click.echo(f"snapshot {name} has begun")
            return
        click.echo(describe_snapshot(name, wait_for_snapshot(client, name, timeout_s, _show)))


def _show(line: str) -> None:
    click.echo(line, err=True)


def _snapshots_of(files: RunFiles) -> Path | Url:
    chosen = stored_fleet(files.config).snapshots if files.config.exists() else None
    return chosen or files.snapshots
