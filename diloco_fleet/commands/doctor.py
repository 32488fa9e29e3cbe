"""``diloco doctor``: whether this machine can take part in a fleet."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import pkgutil
import sys
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
import torch
from torch import nn

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.security.identity import Role
from diloco_fleet.admin.operator_client import fleet_address
from diloco_fleet.admin.security_options import security_of, security_options
from diloco_fleet.doctor import machine
from diloco_fleet.doctor.examination import Candidate, examine
from diloco_fleet.doctor.findings import Finding, Status, exit_code_of
from diloco_fleet.run_files import RUNS_FOLDER, find_run
from learner_client.config.addresses import read_addresses
from learner_client.train.device import resolve_device

_COLOURS: Final = {Status.OK: "green", Status.WARN: "yellow", Status.FAIL: "red"}


@click.command()
@click.option(
    "--address",
    envvar="DILOCO_ADDRESS",
    help="host:port of the synchronizers, with commas [default: those of the run directory]",
)
@click.option(
    "--run-dir",
    envvar="DILOCO_RUN_DIR",
    type=click.Path(path_type=Path),
    help="holds data/, and takes what is written [default: . with an address, else the newest "
    "running fleet below runs/]",
)
@click.option(
    "--role",
    type=click.Choice([Role.LEARNER.value, Role.SYNCHRONIZER.value]),
    default=Role.LEARNER.value,
    show_default=True,
    help="what is to run on this machine",
)
@click.option("--device", envvar="DILOCO_DEVICE", default="auto", help="auto, cpu, cuda or cuda:0")
@click.option("--model", metavar="MODULE:FUNCTION", help="builds your model, without arguments")
@click.option("--embedding", multiple=True, help="one of the embedding_names of your Learner")
@click.option(
    "--step-seconds",
    type=click.FloatRange(0, min_open=True),
    help="time of an inner step [default: the fleet's, where its status may be seen]",
)
@click.option(
    "--probe-seconds",
    type=click.FloatRange(0, 60),
    default=2.0,
    show_default=True,
    help="for how long the link is loaded each way; 0 measures no bandwidth",
)
@click.option("--json", "as_json", is_flag=True, help="everything, as one JSON object")
@security_options
def command(probe_seconds: float, as_json: bool, **flags: object) -> int:
    """Check whether this machine can take part in a fleet, without joining it."""
    findings = examine(_candidate(flags), probe_seconds)
    code = exit_code_of(findings)
    if as_json:
        report = {"exit_code": code, "findings": [dataclasses.asdict(x) for x in findings]}
        click.echo(json.dumps(report, indent=2))
    else:
        click.echo("\n".join(map(_text, findings)))
    return code


def _candidate(flags: dict[str, Any]) -> Candidate:
    address, role = flags["address"], Role(flags["role"])
    run_dir = flags["run_dir"] or (Path() if address else _running_fleet())
    footprint = machine.SYNCHRONIZER
    if role is Role.LEARNER:
        is_cpu = resolve_device(flags["device"]).type == "cpu"
        footprint = machine.CPU_LEARNER if is_cpu else machine.GPU_LEARNER
    return Candidate(
        addresses=read_addresses(address or fleet_address(run_dir, None)),
        security=partial(security_of, flags, is_run_dir=not address),
        run_dir=run_dir,
        role=role,
        footprint=footprint,
        factory=partial(_build, flags["model"]) if flags["model"] else None,
        embedding_names=flags["embedding"],
        step_s=flags["step_seconds"],
    )


def _running_fleet() -> Path:
    try:
        return find_run(RUNS_FOLDER, running=True).root
    except UsageError as error:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"no running fleet under {RUNS_FOLDER.resolve()}; give the --address HOST:PORT that "
            "your learner dials",
        ) from error


def _build(name: str) -> nn.Module:
    """Finds modules as ``python -m`` does. What they print must not spoil the JSON."""
    sys.path.insert(0, "")
    try:
        with contextlib.redirect_stdout(sys.stderr):
            model: nn.Module = _imported(name)()
    finally:
        sys.path.remove("")
    return model


def _imported(name: str) -> Any:  # noqa: ANN401 - whatever the user names
    try:
        with torch.device("cpu"):  # tensors that imports make are not the model's
            return pkgutil.resolve_name(name)
    except (Exception, SystemExit) as error:  # a script that parses the doctor's arguments exits
        # A failure's remedy is what follows the first semicolon.
        what = f"importing {name} raises {error!r}".replace(";", ",")
        raise UsageError(
            Reason.CONFIG_INVALID,
            f"{what}; give --model MODULE:FUNCTION, and keep what the module runs as a script "
            'under `if __name__ == "__main__":`',
        ) from error


def _text(finding: Finding) -> str:
    status = click.style(f"{finding.status:<5}", fg=_COLOURS.get(finding.status))
    line = f"{status} {finding.check:<11} {finding.detail}"
    return f"{line}\n{'':<18}-> {finding.remedy}" if finding.remedy else line
