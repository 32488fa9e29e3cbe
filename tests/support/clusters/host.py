"""The machine that holds the test clusters: its folders, commands and background processes."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
STATE = ROOT / ".make/k8s"
GATEWAY = "10.0.0.1"
"""The tests' own address. Their network namespace routes only between the nodes."""


def require_sandbox() -> None:
    """Skips a module outside the namespaces that scripts/k8s-local-tests.sh makes for it."""
    if "K8S_CGROUP" not in os.environ:
        pytest.skip("run make test-k8s without a KUBECONFIG", allow_module_level=True)


def run(*command: str | Path, given: str = "", cwd: Path = ROOT) -> str:
    """Returns the standard output of a command that must succeed."""
    done = subprocess.run(
        command, input=given, cwd=cwd, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.stdout}{done.stderr}"
    return done.stdout


@contextlib.contextmanager
def background(log: Path, *command: str | Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command with its output in a file, and kills it at the end."""
    with log.open("a") as file:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
