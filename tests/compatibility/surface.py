"""Describes the public surface of whichever version is imported, through its stable paths only."""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import tomllib
from collections.abc import Iterator
from pathlib import Path

import click

import decoupled_diloco.v1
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


def protocol() -> Iterator[str]:
    """Yields every RPC, message field and enum value, with its module."""
    for module in pkgutil.iter_modules(decoupled_diloco.v1.__path__):
        if module.name.endswith("_pb2"):
            file = importlib.import_module(f"decoupled_diloco.v1.{module.name}").DESCRIPTOR
            for line in (*_rpcs(file), *_types(file.message_types_by_name, file)):
                yield f"{module.name}: {line}"


def _rpcs(file) -> Iterator[str]:
    for service in file.services_by_name.values():
        for rpc in service.methods:
            request = "stream " * rpc.client_streaming + rpc.input_type.name
            response = "stream " * rpc.server_streaming + rpc.output_type.name
            yield f"rpc {rpc.full_name}({request}) returns ({response})"


def _types(messages, scope) -> Iterator[str]:
    for enum in scope.enum_types_by_name.values():
        yield from (f"{enum.name}.{value.name} = {value.number}" for value in enum.values)
    for message in messages.values():
        for field in message.fields:
            yield f"{message.name}.{field.name} = {field.number} (type {field.type})"
        yield from _types(message.nested_types_by_name, message)


LISTS = {"commands": commands, "programs": programs, "codes": codes, "protocol": protocol}
