"""``diloco report``: writes the report of a run, and passes its curves on."""

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import click

from decoupled_diloco.errors import DilocoError, Reason, conflict
from decoupled_diloco.text import printable
from decoupled_diloco.values.curves import Curves
from diloco_fleet.admin.status import StatusClient
from diloco_fleet.admin.target import RUN_HELP, arguments_for, find_place, fleet_options
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.trackers import send_curves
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
        raise conflict("--watch needs --tracker; or use `diloco status`")
    place = find_place(flags, may_be_stopped=True)
    with open_run(place, flags) as source:
        run = read_evidence(source)
        path = report_path(run)
        if tracker:
            polls = _follow(source) if watch else [run.curves]
            send_curves(polls, tracker, path.parent, run.run_id)
            run = read_evidence(source) if watch else run
    for line in (*summary_lines(report_on(run, arguments_for(place))), f"written: {path}"):
        click.echo(line)


def _follow(source: Path | StatusClient) -> Iterator[Curves]:
    """Yields the curves every few seconds until they are final, also through an outage."""
    is_away = False
    while True:
        try:
            curves, is_final = poll_curves(source)
        except DilocoError as error:
            if error.reason is not Reason.UNAVAILABLE:
                raise
            if not is_away:
                click.echo(f"waiting: {printable(error.message)}", err=True)
            is_away = True
        else:
            is_away = False
            yield curves
            if is_final:
                return
        time.sleep(_WATCH_S)
