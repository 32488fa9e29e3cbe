"""Extracts the code blocks of the manual, and runs its shell commands as a reader would."""

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]


def page(name: str) -> str:
    return (ROOT / "docs" / f"{name}.md").read_text(encoding="utf-8")


def anchors(path: Path) -> set[str]:
    """Returns the anchors of a page's headings. A comment in a code block is no heading."""
    prose = re.sub(r"(?s)```.*?```", "", path.read_text(encoding="utf-8").lower())
    return {anchor_of(heading) for heading in re.findall(r"(?m)^#+ (.*)", prose)}


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


def blocks(text: str, language: str = "python") -> list[str]:
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def _signal_group(shell: subprocess.Popen[bytes], number: int) -> bool:
    """Returns whether the shell's process group still has a member."""
    shell.poll()
    try:
        os.killpg(shell.pid, number)
    except ProcessLookupError:
        return False
    return True


@contextlib.contextmanager
def started_shell(commands: str, folder: Path, **variables: str) -> Iterator[Callable[[], str]]:
    """Starts commands as in an activated environment, and ends what is left of them at the end.

    Yields a function that waits for them and returns their output. None of them may fail.
    """
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with tempfile.NamedTemporaryFile(dir=folder, prefix="output-", delete=False) as output:
        shell = subprocess.Popen(
            ["bash", "-ec", commands],
            cwd=folder,
            env=os.environ | {"PATH": path, **variables},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

    def finish() -> str:
        with contextlib.suppress(subprocess.TimeoutExpired):
            shell.wait(240)
        printed = Path(output.name).read_text()
        assert shell.returncode == 0, printed
        return printed

    try:
        yield finish
    finally:
        # A rank of torchrun has a session of its own, so it would outlive a kill of the group.
        _signal_group(shell, signal.SIGTERM)
        deadline = time.monotonic() + 40
        while _signal_group(shell, 0) and time.monotonic() < deadline:
            time.sleep(0.1)
        _signal_group(shell, signal.SIGKILL)
        shell.wait()


def run_shell(commands: str, folder: Path, **variables: str) -> str:
    """Runs commands to their end, and returns their output. None of them may fail."""
    with started_shell(commands, folder, **variables) as finish:
        return finish()
