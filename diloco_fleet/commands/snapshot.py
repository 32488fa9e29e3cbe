"""``diloco snapshot``: takes a consistent snapshot of a running fleet, or lists those of a run."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.config.flags import SecondsRange
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.urls import Url, path_or_url
from diloco_fleet.admin.operator_client import (
    CommandWait,
    OperatorClient,
    fleet_options,
    open_operator,
)
from diloco_fleet.local.restore import list_snapshots, snapshots_in
from diloco_fleet.local.settings import stored_fleet
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run

_POLL_S: Final = 0.2


@click.command()
@click.argument("what", nargs=-1, metavar="[list [PATH|URL]]")
@click.option("--wait/--no-wait", default=True, show_default=True, help="wait for completion")
@click.option(
    "--timeout", "timeout_s", type=SecondsRange(min=0.0), default=600.0, show_default=True,
    help="seconds to wait for the next round, and again for the learner checkpoints",
)  # fmt: skip
@fleet_options
def command(what: tuple[str, ...], wait: bool, timeout_s: float, **fleet: object) -> None:
    """Take a consistent snapshot of a running fleet, or list a run's snapshots.

    The snapshot is taken at the next committed round. Every learner saves a checkpoint without
    stopping. `diloco run --resume --snapshot NAME` restores it. `diloco snapshot list` shows the
    complete snapshots in a run directory, or in the folder of snapshots at PATH or URL.
    """
    if len(what) == 2 and what[0] == "list":
        click.echo("\n".join(list_snapshots(snapshots_in(path_or_url(what[1])))))
        return
    if what == ("list",):
        run_dir = fleet["run_dir"]
        if fleet["address"] is not None:
            raise UsageError(Reason.CONFIG_CONFLICT, "list reads a run directory: give --run-dir")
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
        click.echo(_outcome(name, _wait(client, name, timeout_s)))


def _show(line: str) -> None:
    click.echo(line, err=True)


def _wait(client: OperatorClient, name: str, timeout_s: float) -> admin_pb2.SnapshotStatus:
    """Waits until a snapshot completes or fails; returns the latest snapshot's status."""
    first = f"snapshot {name} has begun; waiting until it is complete"
    waiting = CommandWait(client, timeout_s, _show, first, subject="snapshot ")
    while True:
        status = client.status()
        snapshot = status.snapshot
        if snapshot.last and SnapshotName.parse(snapshot.last) >= SnapshotName.parse(name):
            return snapshot
        if snapshot.pending != name:
            raise DilocoError(
                Reason.SNAPSHOT_FAILED,
                f"snapshot {name} was abandoned: the synchronizer has changed; take another one",
            )
        waiting.report_progress(
            f"snapshot {name} did not complete within {timeout_s:g} s; it continues in the "
            "background, see `diloco status`",
            status,
        )
        time.sleep(_POLL_S)


def _outcome(name: str, snapshot: admin_pb2.SnapshotStatus) -> str:
    """Describes the result of a snapshot.

    Raises:
        DilocoError: SNAPSHOT_FAILED.
    """
    if snapshot.last != name:
        return f"snapshot {name} is over; the newest complete one is {snapshot.complete}"
    if snapshot.failure:
        raise DilocoError(Reason.SNAPSHOT_FAILED, f"snapshot {name} failed: {snapshot.failure}")
    included = ", ".join(snapshot.participants) or "the synchronizer's state alone"
    lines = [f"snapshot {name} is complete and includes {included}"]
    lines += [f"left out: {k}: {v}" for k, v in sorted(snapshot.left_out.items())]
    return "\n".join(lines)


def _snapshots_of(files: RunFiles) -> Path | Url:
    chosen = stored_fleet(files.config).snapshots if files.config.exists() else None
    return chosen or files.snapshots
