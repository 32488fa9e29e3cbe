"""``diloco status``: shows the current state of a running fleet."""

from __future__ import annotations

import dataclasses
import json
import time
from dataclasses import dataclass
from pathlib import Path

import click
from rich.console import Console

from decoupled_diloco.errors import CATALOGUE, EXIT_OK, DilocoError, Reason, UsageError
from decoupled_diloco.rpc.plain import to_plain
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.text import printable
from diloco_fleet.admin.operator_client import target_options
from diloco_fleet.admin.security_options import security_of, security_options
from diloco_fleet.admin.status import Seen, Snapshot, StatusClient, StatusPoller, newest
from diloco_fleet.report.records import last_evaluation
from diloco_fleet.run_files import (
    EVALUATOR,
    RUNS_FOLDER,
    FleetFile,
    RunFiles,
    find_run,
    is_running,
    read_fleet,
)
from diloco_fleet.view.live import Eta, Scene, process_table, render
from diloco_fleet.view.screen import open_screen
from diloco_fleet.view.warning_lines import WarningFeed

_SILENCE = {
    "running": "the synchronizer does not answer right now: it is starting or being restarted, "
    "and the learners keep training",
    "finishing": "the run is complete; its synchronizer no longer answers",
    "draining": "the fleet is draining; its synchronizer does not answer right now",
    "ended": "the processes of the fleet have ended; its report is being written",
}
"""Explanation for a synchronizer that does not answer, by the state in ``fleet.json``."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Target:
    """The fleet to show. Without a run directory, only its address is known."""

    address: str
    files: RunFiles | None

    def fleet(self) -> FleetFile | None:
        return read_fleet(self.files.fleet) if self.files else None

    def is_running(self) -> bool:
        """Whether ``diloco run`` holds the run directory, even if no synchronizer answers."""
        return self.files is not None and is_running(self.files)


@click.command()
@target_options
@click.option("--json", "as_json", is_flag=True, help="print the full status as one JSON object")
@click.option("--watch", is_flag=True, help="refresh until the run is complete or Ctrl-C")
@security_options
def command(
    run_dir: Path | None, address: str | None, as_json: bool, watch: bool, **flags: object
) -> int:
    """Show the current state of a running fleet."""
    if run_dir is not None and address is not None:
        raise UsageError(Reason.CONFIG_CONFLICT, "give --run-dir or --address, not both")
    if watch and as_json:
        raise UsageError(Reason.CONFIG_CONFLICT, "give --watch or --json, not both")
    target = _target(run_dir, address)
    security = security_of(flags, is_run_dir=address is None)
    seen = _ask(target, security)
    status = newest(seen)
    if watch:
        _watch(target, security)
        return EXIT_OK
    if as_json:
        fleet = target.fleet()
        values = {
            "address": target.address,
            "status": to_plain(status) if status else None,
            "synchronizers": [{"address": x.address, "role": x.role, "term": x.term} for x in seen],
            "fleet": dataclasses.asdict(fleet) if fleet else None,
        }
        click.echo(json.dumps(values, indent=2))
    elif status is not None:
        snapshot = Snapshot(status=status, away_s=0.0, layout=None, synchronizers=seen)
        Console().print(render(_scene(target, snapshot, Eta())))
    else:
        _show_silence(target)
    return EXIT_OK if status is not None else CATALOGUE[Reason.UNAVAILABLE].exit_code


def _ask(target: _Target, security: Security) -> tuple[Seen, ...]:
    """Returns the synchronizers' answers; empty if none answers but the fleet is running.

    Raises:
        DilocoError: UNAVAILABLE if none answers and no fleet is known to be running.
    """
    client = StatusClient(target.address, security)
    try:
        return client.look()
    except DilocoError as error:
        if error.reason is Reason.UNAVAILABLE and target.is_running():
            return ()
        raise
    finally:
        client.close()


def _show_silence(target: _Target) -> None:
    """Shows what the supervisor knows of a fleet whose synchronizer does not answer."""
    fleet = target.fleet()
    assert fleet is not None, "found by its file"
    click.echo(f"{printable(fleet.run_id)}  {fleet.address}  {fleet.state}")
    click.echo(_SILENCE.get(fleet.state, _SILENCE["running"]))
    Console().print(process_table(_processes(fleet)))


def _target(run_dir: Path | None, address: str | None) -> _Target:
    if address is not None:
        return _Target(address=address, files=None)
    files = RunFiles(run_dir) if run_dir else find_run(RUNS_FOLDER, running=True)
    return _Target(address=read_fleet(files.fleet).address, files=files)


def _watch(target: _Target, security: Security) -> None:
    screen = open_screen(Console(), click.echo)
    eta = Eta()
    warnings = WarningFeed()
    with StatusPoller(target.address, security) as poller, screen:
        while True:
            snapshot = poller.snapshot()
            for line in warnings.news(snapshot.status):
                screen.show(line)
            screen.tick(lambda seen=snapshot: _scene(target, seen, eta))  # type: ignore[misc]
            if snapshot.status is not None and snapshot.status.state == "complete":
                return
            time.sleep(0.2)


def _scene(target: _Target, snapshot: Snapshot, eta: Eta) -> Scene:
    status = snapshot.status
    fleet = target.fleet()
    evaluation = last_evaluation(target.files.metrics_of(EVALUATOR)) if target.files else None
    phase = fleet.state if fleet else ""
    return Scene(
        run_id=status.run_id if status else "",
        address=target.address,
        phase=phase,
        status=status,
        away_s=snapshot.away_s,
        eta_s=eta.of(time.monotonic(), status, phase=phase, away_s=snapshot.away_s),
        evaluation=evaluation,
        processes=_processes(fleet) if fleet else {},
        synchronizers=snapshot.synchronizers,
        pages=fleet.pages if fleet else (),
    )


def _processes(fleet: FleetFile) -> dict[str, tuple[str, int]]:
    return {info.name: (info.state, info.restarts) for info in fleet.processes}
