"""The ``diloco`` command. Each subcommand is a module in `diloco_fleet.commands`."""

import importlib
from collections.abc import Mapping, Sequence
from typing import Final

import click

from decoupled_diloco.config.flags import CONTEXT_SETTINGS
from decoupled_diloco.config.loading import cli_errors
from diloco_fleet.commands.importing import importing

_SECTIONS: Final[Mapping[str, Mapping[str, str]]] = {
    "Everyday commands": {
        "run": "Train a model with a whole fleet on this machine.",
        "status": "Show the current state of a run, or where it stopped.",
        "export": "Write the shared model of a run as safetensors.",
        "report": "Judge a run, and write its report.",
        "compare": "Draw the losses of several runs, and list the settings in which they differ.",
        "doctor": "Check whether this machine can take part in a fleet, without joining it.",
    },
    "Set up a fleet on several machines": {
        "join": "Train on this machine as a learner of a run elsewhere.",
        "invite": "Make or revoke a code with which machines join a run.",
        "init": "Write the files that run your script here, with Compose and on Kubernetes.",
        "up": "Install or upgrade the run in every cluster of a project.",
        "down": "Stop the run in every cluster of a project, and keep it.",
        "plan": "Compare ways to divide chips into learners, and size the hub and the ranks.",
        "certs": "Create certificates and tokens for the processes of a fleet.",
        "prepare": "Prepare a run directory for a fleet that `diloco run` does not start.",
        "relay": "Carry the payloads of one site's learners, until SIGTERM.",
    },
    "Operate a running fleet": {
        "snapshot": "Take a snapshot of a running fleet, or list or delete a run's snapshots.",
        "drain": "Ask a learner to finish its step and leave.",
        "quorum": "Show or set the minimum quorum of a running fleet.",
        "rollback": "Undo the last update of one fragment.",
        "promote": "Make a synchronizer lead that waits for a lost peer or Redis.",
    },
    "Test and investigate": {
        "chaos": "Inject faults into a fleet and check that it recovers.",
        "simulate": "Simulate a fleet of any size in virtual time.",
        "tape": "Show, verify or summarize the tape (event log) of a run.",
        "replay": "Reproduce a run bit for bit from its tape.",
        "generate": "Sample text from the model of a run.",
        "version": "Print the versions of diloco and its main dependencies.",
    },
}

COMMANDS: Final = {name: text for section in _SECTIONS.values() for name, text in section.items()}
"""Summary of each command, by name. ``commands/NAME.py`` defines the command as ``command``."""


class _Commands(click.Group):
    """Imports each command only when it is used, which keeps startup fast."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(COMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name not in COMMANDS:
            return None
        with importing():
            module = importlib.import_module(f"diloco_fleet.commands.{cmd_name}")
        command: click.Command = module.command
        return command

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        # Click's implementation would import every command to read its summary.
        width = max(map(len, COMMANDS))
        for title, section in _SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in section.items()])


def _print_versions(ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given:
        ctx.invoke(importlib.import_module("diloco_fleet.commands.version").command)
        ctx.exit()


@click.group(cls=_Commands, context_settings=CONTEXT_SETTINGS)
@click.option(
    "--version",
    is_flag=True,
    expose_value=False,
    is_eager=True,
    callback=_print_versions,
    help=COMMANDS["version"],
)
def diloco() -> None:
    """Run, monitor and operate fault-tolerant Decoupled DiLoCo training."""


@cli_errors
def main(arguments: Sequence[str] | None = None) -> object:
    """Runs the ``diloco`` command and exits."""
    return diloco.main(arguments, prog_name="diloco", standalone_mode=False)


if __name__ == "__main__":
    main()
