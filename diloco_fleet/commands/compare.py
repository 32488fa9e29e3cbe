"""``diloco compare``: draws the losses of several runs, and lists how their settings differ."""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import click

from decoupled_diloco import presence
from decoupled_diloco.text import printable
from diloco_fleet.admin.target import (
    RUN_HELP,
    Clusters,
    find_place,
    namespace_option,
    security_options,
)
from diloco_fleet.report import comparison
from diloco_fleet.report.plots import save_figure
from diloco_fleet.view.reading import open_run, read_evidence

_MAX_COLUMN: Final = 24
"""A setting with a longer value, such as the command, gets a line for each run."""


@click.command(epilog=RUN_HELP)
@click.argument("runs", nargs=-1, required=True, metavar="RUN...")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    default="compare.png",
    show_default=True,
    help="file for the plots",
)
@namespace_option
@security_options
def command(runs: tuple[str, ...], out: Path, **flags: object) -> None:
    """Draw the losses of several runs, and list the settings in which they differ.

    The training and held-out losses are drawn over tokens and over training time. The runs may
    still be running. A RUN may also be the journal of a script that has trained alone, which
    `DILOCO_JOURNAL=alone.jsonl python train.py` writes.

    A held-out loss comes from a run's evaluator, or else from `learner.record_held_out_loss`.
    """
    compared = [_read(run, flags) for run in runs]
    save_figure(comparison.draw_comparison(compared), out)
    differences = list(comparison.list_differences(compared))
    long = [row for row in differences if max(map(len, row[1:])) > _MAX_COLUMN]
    rows = [["", *runs], *comparison.list_figures(compared)]
    rows += [row for row in differences if row not in long]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        click.echo(printable("  ".join(map(str.ljust, row, widths)).rstrip()))
    for name, *values in long:
        for run, value in zip(runs, values, strict=True):
            click.echo(printable(f"{name} of {run}: {value}"))
    if not differences:
        click.echo("no known setting differs")
    click.echo(f"written: {out}")


def _read(run: str, flags: Mapping[str, object]) -> comparison.Compared:
    place = find_place({"run": run})
    if isinstance(place, Path) and presence.is_file(place):
        return comparison.of_lone_script(run, place)
    if isinstance(place, Clusters):  # The namespace says nothing about the other runs.
        place = find_place({**flags, "run": run})
    with open_run(place, flags) as source:
        return comparison.of_fleet(run, read_evidence(source))
