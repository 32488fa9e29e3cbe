"""Describes the public surface of whichever version is imported, through its stable paths only."""

import inspect
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click

import diloco_fleet
from decoupled_diloco import errors, health
from diloco_fleet.cli import diloco
from learner_client.cli import cli as diloco_learner
from synchronizer_server.cli import cli as diloco_synchronizer


def parameters_of(value: object) -> list[str]:
    """Parameters of a callable, such as ``["model", "optimizer=", "*", "learner_id"]``.

    A trailing ``=`` marks a default. The names after ``*`` are keyword-only, and a positional-only
    one is given as ``_``. ``self``, ``*args`` and ``**kwargs`` are left out.
    """
    found = []
    for parameter in inspect.signature(value).parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and "*" not in found:
            found.append("*")
        is_variadic = parameter.kind in {parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD}
        if parameter.name != "self" and not is_variadic:
            name = "_" if parameter.kind is parameter.POSITIONAL_ONLY else parameter.name
            found.append(name + ("" if parameter.default is parameter.empty else "="))
    return found


def commands() -> Iterator[str]:
    """Yields every command, and every flag and choice together with its command."""
    yield from _commands("diloco", diloco)
    yield from _commands("diloco-learner", diloco_learner)
    yield from _commands("diloco-synchronizer", diloco_synchronizer)
    yield from _commands("diloco-health", health.cli)


def _commands(name: str, command: click.Command) -> Iterator[str]:
    yield name
    for parameter in command.params:
        is_option = isinstance(parameter, click.Option)
        for flag in (*parameter.opts, *parameter.secondary_opts) if is_option else ():
            yield f"{name} {flag}"
        for choice in getattr(parameter.type, "choices", ()):
            yield f"{name} {parameter.opts[0]} {choice}" if is_option else f"{name} {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from _commands(f"{name} {child}", command.get_command(context, child))


def programs() -> Iterator[str]:
    """Yields the console scripts that an installation provides."""
    pyproject = Path(diloco_fleet.__file__).parents[1] / "pyproject.toml"
    for name, target in tomllib.loads(pyproject.read_text())["project"]["scripts"].items():
        yield f"{name} = {target}"


def codes() -> Iterator[str]:
    """Yields reason codes and exit codes with their values."""
    for reason in errors.Reason:
        yield f"{reason.name} = {reason.value}"
    for name, value in vars(errors).items():
        if name.startswith("EXIT_"):
            yield f"{name} = {value}"


LISTS = {"commands": commands, "programs": programs, "codes": codes}
