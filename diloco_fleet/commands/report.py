"""``diloco report``: writes the report of a run, and passes its curves on."""

import contextlib
import time
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.text import printable
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.admin.target import RUN_HELP, arguments_for, find_place, fleet_options
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.trackers import CurveTrackers
from diloco_fleet.report.writing import report_on, report_path
from diloco_fleet.view.reading import open_run, poll_curves, read_evidence

_WATCH_S: Final = 5.0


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
    """Judge a run, and write its report.

    The fleet may still be running. A run directory gets report.md, report.json and the plots. For
    any other run, the report comes from what its hub has stored, and goes into the current
    directory as diloco-report.md, diloco-report.json, curves.png and curve_points.json.
    """
    if watch and not tracker:
        raise UsageError(Reason.CONFIG_CONFLICT, "--watch needs --tracker; or use `diloco status`")
    place = find_place(flags, may_be_stopped=True)
    with open_run(place, flags) as source:
        run = read_evidence(source)
        path = report_path(run)
        if tracker:
            with contextlib.closing(CurveTrackers(tracker, path.parent, run.run_id)) as trackers:
                _send(source, trackers, keeps_sending=watch)
            run = read_evidence(source) if watch else run
    for line in (*summary_lines(report_on(run, arguments_for(place))), f"written: {path}"):
        click.echo(line)


def _send(source: Path | StatusClient, trackers: CurveTrackers, *, keeps_sending: bool) -> None:
    is_away = False
    while True:
        try:
            curves, is_final = poll_curves(source)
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
