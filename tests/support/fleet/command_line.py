"""Runs the `diloco` command in this process, and checks its result."""

import click
from click.testing import CliRunner, Result

from diloco_fleet import cli


@click.command(context_settings={"ignore_unknown_options": True, "help_option_names": []})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def entry(arguments: tuple[str, ...]) -> None:
    """The entry point as a process sees it, exit code included."""
    cli.main(list(arguments))


def diloco(*arguments: str) -> Result:
    return CliRunner().invoke(entry, ["--", *arguments])


def refused(result: Result, reason: str, *words: str, code: int = 64) -> None:
    """One line that names the reason, and its exit code."""
    assert result.exit_code == code, result.output
    assert result.stderr.startswith(f"error: {reason}: ")
    assert result.stderr.count("\n") == 1
    for word in words:
        assert word in result.stderr


def output_of(*arguments: object) -> str:
    """The output of a command that must succeed."""
    result = CliRunner().invoke(cli.diloco, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output
