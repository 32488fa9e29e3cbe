"""Runs any command on the stand-in: python -m benchmarks.harness.standin COMMAND..."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import click

from benchmarks.harness.standin import build, variables
from benchmarks.harness.standin.observations import check_hazards


@click.command(context_settings={"allow_interspersed_args": False})
@click.option("--device", type=click.Choice(["cuda", "npu"]), default="cuda", show_default=True)
@click.argument("command", nargs=-1, required=True)
def main(device: str, command: tuple[str, ...]) -> None:
    """Gives each Python process of COMMAND the stand-in device, and fails on a hazard."""
    build()
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "hazards.txt")
        try:
            code = subprocess.call(command, env=os.environ | variables(log, device))
        except OSError as error:
            raise click.ClickException(f"cannot start {command[0]}: {error.strerror}") from None
        check_hazards(log)
    sys.exit(code)


if __name__ == "__main__":
    main()
