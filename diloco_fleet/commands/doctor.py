"""``diloco doctor``: checks whether this machine can join a fleet."""

import dataclasses
import importlib.util
import json
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from decoupled_diloco.config.flags import ADDRESSES, SecondsRange
from decoupled_diloco.errors import EXIT_OK, Reason, UsageError, invalid
from decoupled_diloco.security.identity import Role
from decoupled_diloco.settings import RunSettings
from diloco_fleet.admin.target import named_place, security_of, security_options
from diloco_fleet.doctor import machine
from diloco_fleet.doctor.findings import Finding, IslandCheck, Status, exit_code_of
from diloco_fleet.doctor.nodes import Nodes, read_nodes
from diloco_fleet.doctor.transport import check_rdma
from diloco_fleet.run_files import RUNS_FOLDER, RunFiles, find_run, read_fleet
from learner_client.config.addresses import read_addresses

_SHARD: Final = "shard"
_COLOURS: Final = {Status.OK: "green", Status.WARN: "yellow", Status.FAIL: "red"}


@click.command()
@click.argument("run", required=False)
@click.option(
    "--address",
    type=ADDRESSES,
    envvar="DILOCO_ADDRESS",
    help="comma-separated host:port of the synchronizers [default: from the run directory]",
)
@click.option(
    "--run-dir",
    envvar="DILOCO_RUN_DIR",
    type=click.Path(path_type=Path),
    help="directory that holds data/ and receives the process's output [default: . with "
    "--address, else the newest running fleet in runs/]",
)
@click.option(
    "--role",
    type=click.Choice([Role.LEARNER.value, Role.SYNCHRONIZER.value, _SHARD, Role.RELAY.value]),
    default=Role.LEARNER.value,
    help="role of the process that will run on this machine",
)
@click.option(
    "--device",
    envvar="DILOCO_DEVICE",
    default="auto",
    help="auto, cpu, cuda or cuda:0",
)
@click.option("--model", metavar="MODULE:FUNCTION", help="function that builds your model")
@click.option(
    "--embedding", multiple=True, help="one of your Learner's embedding_names; repeatable"
)
@click.option(
    "--step-seconds",
    type=SecondsRange(0, min_open=True),
    help="duration of an inner step [default: the fleet's, if its status is readable]",
)
@click.option(
    "--probe-seconds",
    type=SecondsRange(0, 60),
    default=2.0,
    help="duration of the bandwidth test in each direction; 0 skips it",
)
@click.option(
    "--island",
    is_flag=True,
    help="check the network between an island's nodes instead; start it on each of them, with "
    "torchrun's variables PET_NNODES, PET_NODE_RANK and PET_MASTER_ADDR",
)
@click.option(
    "--wait-seconds",
    type=SecondsRange(0, min_open=True),
    default=120.0,
    help="time that --island waits for another node",
)
@click.option("--json", "as_json", is_flag=True, help="print one JSON object")
@security_options
def command(
    probe_seconds: float, island: bool, wait_seconds: float, as_json: bool, **flags: object
) -> int:
    """Check whether this machine can take part in a fleet, without joining it.

    RUN is the name of a run in runs/, its folder, or the host:port of its synchronizers.
    """
    if not island:
        findings = _of_fleet(flags, probe_seconds)
    elif (nodes := read_nodes(os.environ)).is_spare:
        return EXIT_OK
    else:
        findings = _of_island(nodes, str(flags["device"]), wait_seconds)
        findings += check_rdma(nodes.count)
    code = exit_code_of(findings)
    if as_json:
        report = {"exit_code": code, "findings": [dataclasses.asdict(x) for x in findings]}
        click.echo(json.dumps(report, indent=2))
    else:
        click.echo("\n".join(map(text_of, findings)))
    return code


def _of_island(nodes: Nodes, device: str, wait_s: float) -> list[Finding]:
    if importlib.util.find_spec("torch") is None:
        found = Finding(IslandCheck.NODES, "torch is not installed")
        return [found.fail(Reason.DEVICE_UNAVAILABLE, "run this where the learner will run")]
    from diloco_fleet.doctor.island import examine_island

    return examine_island(nodes, device, wait_s)


def _of_fleet(flags: dict[str, Any], probe_s: float) -> list[Finding]:
    # Imported late here and elsewhere, so that --help does not import torch.
    from diloco_fleet.doctor.examination import Examination

    place = named_place({"run": flags["run"]})
    if not isinstance(place, Path | str | None):
        raise invalid("give the host:port that your learner connects to")
    address = None if isinstance(place, Path) else place or flags["address"]
    run_dir = place if isinstance(place, Path) else flags["run_dir"]
    run_dir = run_dir or (Path() if address else _running_fleet())
    return Examination(
        footprint=_footprint_of(flags["role"], flags["device"]),
        addresses=read_addresses(address or read_fleet(RunFiles(run_dir).fleet).address),
        security=partial(security_of, flags, is_run_dir=not address),
        run_dir=run_dir,
        role=Role.SYNCHRONIZER if flags["role"] == _SHARD else Role(flags["role"]),
        model=flags["model"],
        embedding_names=flags["embedding"],
        step_s=flags["step_seconds"],
        probe_s=probe_s,
    ).findings()


def _footprint_of(role: str, device: str) -> Callable[[RunSettings, int], machine.Footprint]:
    if role == Role.LEARNER:
        from learner_client.train.device import resolve_device

        is_cpu = resolve_device(device).type == "cpu"
        return lambda *_: machine.CPU_LEARNER if is_cpu else machine.GPU_LEARNER
    if role == Role.RELAY:
        return lambda run, _: machine.relay_footprint(run)
    return machine.shard_footprint if role == _SHARD else machine.synchronizer_footprint


def _running_fleet() -> Path:
    try:
        return find_run(RUNS_FOLDER, running=True).root
    except UsageError as error:
        raise UsageError(
            Reason.RUN_NOT_FOUND,
            f"no running fleet under {RUNS_FOLDER.resolve()}; give the --address HOST:PORT that "
            "your learner connects to",
        ) from error


def text_of(finding: Finding) -> str:
    """Returns a finding's line of the report, and below it any remedy."""
    status = click.style(f"{finding.status:<5}", fg=_COLOURS.get(finding.status))
    line = f"{status} {finding.check:<11} {finding.detail}"
    return f"{line}\n{'':<18}-> {finding.remedy}" if finding.remedy else line
