"""Resolves the settings of `diloco run`, and reads back those that it plans for each process."""

from pathlib import Path
from typing import Any

import click

from decoupled_diloco.config.loading import load_settings
from diloco_fleet.local.plan import Plan
from diloco_fleet.local.process import ProcessSpec
from diloco_fleet.local.settings import Resolved, resolve
from synchronizer_server.cli import cli as synchronizer_cli
from synchronizer_server.settings import ServerSettings


def settled(**flags: object) -> Resolved:
    return resolve({"device": "cpu", **flags}, {}, None, default_run_id="amber")


def parsed(group: click.Group, spec: ProcessSpec, module: str, cls: type[Any]) -> Any:
    """The settings that a process reads from the command that is planned for it."""
    assert spec.command[1:3] == ("-m", module)
    name, *arguments = spec.command[3:]
    command = group.commands[name]
    flags = command.make_context(name, list(arguments)).params
    environ = {k: v for k, v in spec.environment.items() if k.startswith("DILOCO_")}
    return load_settings(cls, flags=flags, environ=environ, file=None).value


def with_program(folder: Path) -> dict[str, str]:
    """An environment whose PATH holds something called redis-server."""
    program = folder / "bin" / "redis-server"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    return {"PATH": str(program.parent)}


def servers(plan: Plan) -> list[ServerSettings]:
    module = "synchronizer_server.cli"
    return [parsed(synchronizer_cli, spec, module, ServerSettings) for spec in plan.synchronizers]
