"""``diloco report``: recomputes the report of a run, and passes its curves on."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.rpc.curves import curves_from
from decoupled_diloco.text import printable
from decoupled_diloco.values.curves import Curves
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.admin.target import RUN_HELP, find_place, fleet_options, open_target
from diloco_fleet.local.prepare import existing_run
from diloco_fleet.report.curves import (
    PLOT,
    curve_figures,
    curve_files,
    named,
    read_curves,
    write_curves,
)
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.trackers import CurveTrackers
from diloco_fleet.report.writing import make_report
from diloco_fleet.run_files import RunFiles, is_running

_WATCH_S: Final = 5.0


@dataclass(frozen=True, slots=True, kw_only=True)
class _Source:
    """Where a run's curves are read.

    Attributes:
        name: the id of the run, or else the name of its folder.
        read: returns the curves, and whether they are known to be final.
        files: the directory of `diloco run`; None for a fleet that was started otherwise.
    """

    name: str
    read: Callable[[], tuple[Curves, bool]]
    files: RunFiles | None = None


@click.command(epilog=RUN_HELP)
@click.option(
    "--tracker",
    multiple=True,
    metavar="NAME",
    help="also send the curves to tensorboard or wandb; may be repeated",
)
@click.option("--watch", is_flag=True, help="keep sending until the run has ended or Ctrl-C")
@fleet_options
def command(tracker: tuple[str, ...], watch: bool, **flags: object) -> None:
    """Recompute the report of a run from its metrics.

    RUN is a run directory or the id of a run in runs/. Writes report.json, report.md and loss.png
    there. The fleet may still be running.

    For a fleet that was started otherwise, RUN is a store, a snapshot or the host:port of the
    synchronizers. Its curves are then summarized, and plotted in the current directory.
    """
    if watch and not tracker:
        raise UsageError(Reason.CONFIG_CONFLICT, "--watch needs --tracker; or use `diloco status`")
    with _open(flags) as source:
        folder = Path() if source.files is None else source.files.root
        with contextlib.closing(CurveTrackers(tracker, folder, source.name)) as trackers:
            if tracker:
                _send(source, trackers, keeps_sending=watch)
        if source.files is not None:
            lines = [*summary_lines(make_report(source.files)), f"written: {source.files.report}"]
        elif curves := source.read()[0]:
            write_curves(curves, folder)
            lines = [printable(f"{k}: {x}") for k, x in curve_figures(named(curves))]
            lines.append(f"written: {PLOT}")
        else:
            lines = ["the run has no curves yet: no loss was reported, and nothing evaluated"]
    for line in lines:
        click.echo(line)


def _send(source: _Source, trackers: CurveTrackers, *, keeps_sending: bool) -> None:
    is_away = False
    while True:
        try:
            curves, is_final = source.read()
        except DilocoError as error:
            if error.reason is not Reason.UNAVAILABLE or not keeps_sending:
                raise
            if not is_away:
                click.echo(f"waiting: {printable(error.message)}", err=True)
            is_away = True
        else:
            is_away = False
            trackers.send(curves)
            if is_final or not keeps_sending:
                return
        time.sleep(_WATCH_S)


@contextlib.contextmanager
def _open(flags: Mapping[str, object]) -> Iterator[_Source]:
    path = find_place(flags, may_be_stopped=True)
    if not isinstance(path, Path):
        with (
            open_target(flags, path) as target,
            contextlib.closing(StatusClient(target.address, target.security)) as client,
        ):
            yield _Source(name=client.status().run_id, read=lambda: _ask(client))
    elif curve_files(path) and not RunFiles(path).config.is_file():
        name = path.resolve().name
        yield _Source(name=name, read=lambda: (read_curves(curve_files(path)), False))
    else:
        files = existing_run(path)

        def read() -> tuple[Curves, bool]:
            has_ended = not is_running(files)
            return read_curves(curve_files(files.root)), has_ended

        yield _Source(name=files.root.name, read=read, files=files)


def _ask(client: StatusClient) -> tuple[Curves, bool]:
    """Returns the leader's curves. They are final once each evaluation is that of the last step."""
    status = client.status(lists_curves=True)
    if status.role != "leading":
        raise DilocoError(Reason.UNAVAILABLE, "no synchronizer leads; give all their addresses")
    curves = curves_from(status.curves)
    steps = {curve[-1].global_step for curve in curves.evaluations.values()}
    return curves, status.state == "complete" and steps <= {status.global_step}
