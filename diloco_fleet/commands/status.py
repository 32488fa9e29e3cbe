"""``diloco status``: shows the current state of a run."""

import dataclasses
import json
import shlex
import time
from collections.abc import Mapping
from contextlib import closing
from datetime import datetime
from pathlib import Path

import click
from rich.console import Console

from decoupled_diloco.errors import EXIT_OK, DilocoError, Reason, conflict
from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.text import printable
from diloco_fleet.admin.status import Seen, Snapshot, StatusPoller, newest
from diloco_fleet.admin.target import (
    RUN_HELP,
    Place,
    Target,
    find_place,
    fleet_options,
    open_target,
)
from diloco_fleet.report.completion import find_stop
from diloco_fleet.report.text import describe_outcome
from diloco_fleet.run_files import RunFiles, is_running, read_fleet
from diloco_fleet.view.live import process_states, process_table, render
from diloco_fleet.view.screen import Director, open_screen

_SILENCE = {
    "running": "the synchronizer does not answer right now: it is starting or being restarted, "
    "and the learners keep training",
    "finishing": "the run is complete; its synchronizer no longer answers",
    "draining": "the fleet is draining; its synchronizer does not answer right now",
    "ended": "the processes of the fleet have ended; its report is being written",
}
"""Explanation for a synchronizer that does not answer, by the state in ``fleet.json``."""


@click.command(epilog=RUN_HELP)
@click.option("--json", "as_json", is_flag=True, help="print the full status as one JSON object")
@click.option("--watch", is_flag=True, help="refresh until the run is complete or Ctrl-C")
@fleet_options
def command(as_json: bool, watch: bool, **flags: object) -> int:
    """Show the current state of a run, or where it stopped.

    Without RUN, this and the other commands take the newest running fleet in runs/, a hub's store/,
    or the Compose project of this folder. The exit code is 75 unless a synchronizer answers.
    """
    if watch and as_json:
        raise conflict("give --watch or --json, not both")
    place = find_place(flags, may_be_stopped=True)
    try:
        return _show(place, flags, as_json=as_json, watch=watch)
    except DilocoError as error:
        is_silent = error.reason in (Reason.UNAVAILABLE, Reason.RUN_NOT_FOUND)
        if not (is_silent and isinstance(place, Path) and (stop := find_stop(RunFiles(place)))):
            raise
        if stop.outcome == "unknown" and error.reason is Reason.UNAVAILABLE:
            click.echo(printable(error.message), err=True)
    values = {"status": None, "synchronizers": (), "stopped": stop._asdict()}
    name = shlex.quote(str(place))
    line = (
        f"{name} {describe_outcome(stop.outcome)} at global step {stop.global_step:,}, stored "
        f"on {datetime.fromtimestamp(stop.time):%Y-%m-%d at %H:%M}; see `diloco report {name}`"
    )
    click.echo(json.dumps(values, indent=2) if as_json else printable(line))
    return Reason.UNAVAILABLE.handling.exit_code


def _show(place: Place, flags: Mapping[str, object], *, as_json: bool, watch: bool) -> int:
    with open_target(flags, place) as target:
        seen = _ask(target)
        files = target.files
        director = Director(target, lambda: read_fleet(files.fleet) if files else None)
        if watch:
            _watch(director)
            return EXIT_OK
    status = newest(seen)
    fleet = director.supervised()
    if as_json:
        values = {
            "address": target.named(target.address),
            "status": to_plain(status) if status else None,
            "synchronizers": [
                {"address": target.named(x.address), "role": x.role, "term": x.term} for x in seen
            ],
            "fleet": dataclasses.asdict(fleet) if fleet else None,
        }
        click.echo(json.dumps(values, indent=2))
    elif status is not None:
        Console().print(render(director.scene(Snapshot(status=status, synchronizers=seen))))
    elif fleet is not None:  # Only the supervisor knows anything.
        click.echo(f"{printable(fleet.run_id)}  {fleet.address}  {fleet.state}")
        click.echo(_SILENCE.get(fleet.state, _SILENCE["running"]))
        Console().print(process_table(process_states(fleet)))
    return EXIT_OK if status is not None else Reason.UNAVAILABLE.handling.exit_code


def _watch(director: Director) -> None:
    screen = open_screen(Console(), click.echo)
    with StatusPoller(director.target.address, director.target.security) as poller, screen:
        while True:
            snapshot = poller.snapshot()
            director.show(snapshot, screen)
            if snapshot.status is not None and snapshot.status.state == "complete":
                return
            time.sleep(0.2)


def _ask(target: Target) -> tuple[Seen, ...]:
    """Returns the synchronizers' answers; empty if none answers but the fleet is running.

    Raises:
        DilocoError: UNAVAILABLE if none answers and no fleet is known to be running.
    """
    try:
        with closing(target.connect()) as client:
            return client.look()
    except DilocoError as error:
        if error.reason is Reason.UNAVAILABLE and target.files and is_running(target.files):
            return ()
        raise
