"""``diloco down``: stops the fleet in every cluster of a project, and keeps the run."""

from contextlib import ExitStack
from pathlib import Path

import click

from diloco_fleet.admin.kubernetes.project import open_releases
from diloco_fleet.admin.kubernetes.waiting import Waiter
from diloco_fleet.commands.up import project_options


@click.command()
@project_options
def command(file: Path, timeout: float) -> None:
    """Stop the run in every cluster of a project, and keep it.

    The learners stop first, so that the hub takes their last steps. Volumes, Secrets and load
    balancers stay, and `diloco up` resumes the run, also with changed settings.
    """
    waiter = Waiter(timeout, click.echo)
    with ExitStack() as stack:
        releases = open_releases(file, stack)
        running = [x for x in releases if (old := x.installed()) and old.get("stop") != "all"]
        for release in reversed(running):
            click.echo(f"{release}: stopping the learners and the evaluator")
            release.change(stop="learners")
        for release in running:
            waiter.until_stopped(release.cluster)
        for release in reversed(running):
            release.change(stop="all")
    click.echo("the run is stopped and kept; `diloco up` resumes it" if running else "nothing runs")
