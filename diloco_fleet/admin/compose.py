"""Finds a running Compose fleet and its operator's certificate, through the docker command.

A user of the container engine can already read every volume, so this grants nothing new.
"""

import os
import re
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final

from decoupled_diloco import presence

DEFAULT_PROJECT: Final = "decoupled-diloco"
"""The name that compose/compose.yaml gives its project."""

_NAMING: Final = re.compile(r"""(?m)^(?:export )?COMPOSE_PROJECT_NAME\s*=\s*["']?([\w-]+)""")
_PUBLISHED: Final = re.compile(r"(?m)^(\w+) .*?:(\d+)->50051/tcp")
_OPERATOR: Final = "/var/lib/diloco/certs/operator/operator"
_CALL_S: Final = 30.0


def project_here() -> str:
    """Returns the Compose project of the shell or the working directory; empty if there is none."""
    if name := os.environ.get("COMPOSE_PROJECT_NAME"):
        return name
    given = os.environ.get("COMPOSE_ENV_FILES", "").split(",")
    for file in (*reversed(given), "compose.env", ".env"):
        with suppress(OSError):
            if names := _NAMING.findall(Path(file).read_text(errors="replace")):
                return str(names[-1])
    return DEFAULT_PROJECT if presence.exists(Path("compose.yaml")) else ""


def synchronizers_of(project: str) -> dict[str, str]:
    """Returns the containers of a project's running synchronizers, by their published address."""
    labels = (f"com.docker.compose.project={project}", "org.decoupled-diloco.role=synchronizer")
    filters = [f"--filter=label={label}" for label in labels]
    listed = project and output_of("docker", "ps", *filters, "--format={{.ID}} {{.Ports}}")
    return dict(sorted((f"127.0.0.1:{port}", x) for x, port in _PUBLISHED.findall(listed)))


def copy_operator(container: str, folder: Path) -> None:
    """Copies the operator's TLS files out of a synchronizer's container, if it has them."""
    output_of("docker", "cp", f"{container}:{_OPERATOR}/.", str(folder))


def output_of(*command: str) -> str:
    """Returns the output of a command; empty if the program is missing or refuses."""
    try:
        return subprocess.check_output(command, stderr=subprocess.PIPE, text=True, timeout=_CALL_S)
    except OSError, subprocess.SubprocessError:
        return ""
