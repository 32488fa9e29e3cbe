"""``diloco report``: recomputes the report of a run from its metrics."""

from __future__ import annotations

from pathlib import Path

import click

from diloco_fleet.local.prepare import existing_run
from diloco_fleet.report.text import summary_lines
from diloco_fleet.report.writing import make_report
from diloco_fleet.run_files import RUNS_FOLDER


@click.command()
@click.argument("run", type=click.Path(path_type=Path))
def command(run: Path) -> None:
    """Recompute the report of a run from its metrics.

    RUN is a run directory or the id of a run in runs/. Writes report.json, report.md and loss.png
    there. The fleet may still be running.
    """
    files = existing_run(run, RUNS_FOLDER / run)
    for line in summary_lines(make_report(files)):
        click.echo(line)
    click.echo(f"written: {files.report}")
