"""Starts a user's command, and builds the variables that pass a launcher's settings to it."""

import math
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from decoupled_diloco.config.loading import variable_of
from decoupled_diloco.errors import invalid
from learner_client.config.settings import split_command

EXIT_S: Final = 2
"""Time for a script to exit once its stop timeout is over."""
TORCHRUN_PORT: Final = "29500"
"""The default of ``PET_MASTER_PORT``."""

_TORCHRUN_TIMEOUT: Final = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"


def setting_variables(values: Mapping[str, object]) -> dict[str, str]:
    """Returns the ``DILOCO_*`` variables of settings, which are given by name."""
    return {
        variable_of(name): ",".join(value) if isinstance(value, tuple) else str(value)
        for name, value in values.items()
    }


def command_variables(
    environ: Mapping[str, str], *, journal: Path, integration: str, stop_timeout_s: float
) -> dict[str, str]:
    """Returns the variables that a user's command needs besides those of any learner.

    Args:
        environ: the launcher's own environment.
        journal: the file in which the library records its progress and errors for the launcher.
        integration: the library whose trainer joins without a change to the script; empty for none.
        stop_timeout_s: time that the ranks get to save, during which torchrun must not kill them.
    """
    variables = setting_variables({"journal": journal.absolute()})
    kill_after_s = math.ceil(stop_timeout_s) + EXIT_S
    variables[_TORCHRUN_TIMEOUT] = environ.get(_TORCHRUN_TIMEOUT) or str(kill_after_s)
    folders = (str(Path(__file__).with_name("startup")), environ.get("PYTHONPATH"))
    variables["PYTHONPATH"] = os.pathsep.join(filter(None, folders))
    if integration:
        variables |= setting_variables({"integration": integration})
    return variables


def start_command(
    setting: str, command: str, variables: Mapping[str, str], stderr: int | None = None
) -> subprocess.Popen[bytes]:
    """Starts the command line in a setting. Raises UsageError (CONFIG_INVALID) if it cannot."""
    words = split_command(command)
    try:
        return subprocess.Popen(words, env=variables, stderr=stderr)
    except OSError as error:
        raise invalid(
            f"the {setting} {words[0]!r} cannot be started ({error.strerror}); name a program "
            "that is on PATH, as in: python script.py"
        ) from error
