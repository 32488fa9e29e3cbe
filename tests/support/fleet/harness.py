"""A real fleet for tests: started by the command line, read through its files, killed by pid."""

import atexit
import contextlib
import functools
import itertools
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness.polling import wait_for
from benchmarks.harness.process import DILOCO, Process
from decoupled_diloco.settings import RunSettings
from diloco_fleet.run_files import RunFiles
from tests.support.fleet.fault_script import FaultScript
from tests.support.fleet.view import PATIENCE_S, FleetView, Lines, read_lines

__all__ = [
    "IN_FLIGHT", "PATIENCE_S", "Fleet", "Lines", "assert_refused", "between", "diloco",
    "first_after", "micro", "read_lines", "run_command", "small",
]  # fmt: skip

IN_FLIGHT = RunSettings().overlap
"""So many rounds that are committed after something was noticed may have begun before it."""

_SETTINGS = """\
[run]
recipe = "fast"
num_fragments = {interval}
sync_interval = {interval}
heartbeat_interval_s = 0.3
heartbeat_timeout_s = 3.0
[trainer]
sequence_length = 32
batch_size = 2
{trainer}
[fleet]
device = "cpu"
data = ["{data}"]
"""


@functools.cache
def corpus() -> Path:
    """Writes the text that test fleets train on, 300 kB, and removes it when the process ends.

    The text is a seeded random walk over the word pairs of the Apache License, so it is the same
    in every commit and on every machine. The default corpus would cost each fleet several seconds.
    """
    words = (Path(__file__).parents[3] / "LICENSE").read_text(encoding="utf-8").split()
    successors = defaultdict(list)
    for word, successor in itertools.pairwise([*words, words[0]]):
        successors[word].append(successor)
    generator, text = random.Random(0), [words[0]]
    for _ in range(48_000):
        text.append(generator.choice(successors[text[-1]]))
    folder = Path(tempfile.mkdtemp(prefix="diloco-corpus-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    (folder / "corpus.txt").write_text(" ".join(text), encoding="utf-8")
    return folder / "corpus.txt"


def small(interval: int = 8, trainer: str = "") -> str:
    """Settings of a fleet of which two fit on two busy cores: few tokens per step, H = P."""
    return _SETTINGS.format(interval=interval, trainer=trainer, data=corpus())


def micro(interval: int = 8) -> str:
    """Like `small`, with a model of 30k parameters, for tests in which its size plays no part."""
    return small(interval, 'preset = "micro"').replace("[run]", '[run]\nstrategy = "sub-tensor"')


def run_command(*arguments: str, timeout_s: float = PATIENCE_S) -> subprocess.CompletedProcess[str]:
    """Runs ``python -m ...`` to completion and returns its output."""
    return subprocess.run(
        [sys.executable, "-m", *arguments],
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )


def diloco(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Runs a ``diloco`` command to its end."""
    return run_command("diloco_fleet.cli", *arguments)


def assert_refused(
    result: subprocess.CompletedProcess[str], reason: str, *words: str, code: int = 64
) -> None:
    """Asserts one clear error: the exit code, one line with the reason, and what it names."""
    assert result.returncode == code, result.stdout + result.stderr
    errors = [line for line in result.stderr.splitlines() if line.startswith("error: ")]
    assert len(errors) == 1, result.stderr
    assert errors[0].startswith(f"error: {reason}: "), errors[0]
    assert "Traceback" not in result.stderr
    for word in words:
        assert word in errors[0]


_LOWERS = """\
import sys
from pathlib import Path

if any(Path(argument).name in {older!r} for argument in sys.orig_argv):
    from decoupled_diloco import protocol

    protocol.PROTOCOL_VERSION -= 1
"""


def lower_versions(
    folder: Path, older: Sequence[str], environment: Mapping[str, str]
) -> dict[str, str]:
    """Lets some processes of a fleet speak only the version of the protocol before.

    Python reads a ``sitecustomize`` before anything else, in every process.

    Args:
        folder: takes it; it is not there yet.
        older: an argument of each of these processes, or the last part of one: learner ids, stores.
        environment: of the fleet.

    Returns:
        What comes into the environment.
    """
    folder.mkdir()
    (folder / "sitecustomize.py").write_text(_LOWERS.format(older=tuple(older)))
    before = environment.get("PYTHONPATH", "")
    return {"PYTHONPATH": os.pathsep.join(filter(None, [str(folder), before]))}


class Fleet(FleetView):
    """One ``diloco run`` and its files.

    Args:
        folder: takes the settings and the run directory.
        *arguments: of ``diloco run``.
        settings: content of the settings file; `small` without it.
        standby: True for two synchronizers and a Redis of the fleet's own.
        faults: script of faults for its processes.
        older: processes limited to the previous protocol version, see `lower_versions`.
    """

    def __init__(
        self,
        folder: Path,
        *arguments: str,
        settings: str | None = None,
        standby: bool = False,
        faults: FaultScript | None = None,
        older: Sequence[str] = (),
    ) -> None:
        super().__init__(RunFiles((folder / "run").resolve()), standby=standby)
        self._folder = folder
        self._stack = contextlib.ExitStack()
        self._config = folder / "fleet.toml"
        self._config.write_text(small() if settings is None else settings)
        self._variables = faults.environment() if faults else {}
        if older:
            self._variables |= lower_versions(folder / "older", older, os.environ)
        arguments = ("--standby", *arguments) if standby else arguments
        self._process = self._run("--config", str(self._config), *arguments)

    def start(self, *arguments: str) -> None:
        """Starts ``diloco run`` again in the fleet's run directory, for example to resume it."""
        assert self._process.has_ended()
        self._process = self._run(*arguments)

    def _run(self, *arguments: str) -> Process:
        command = [*DILOCO, "run", "--run-dir", self.files.root, *arguments]
        stem = self._folder / "output"
        return Process(self._stack, command, stem, self._variables, cwd=Path.cwd())

    @property
    def pid(self) -> int:
        """Pid of ``diloco run``."""
        return self._process.pid

    def ended(self) -> str:
        """A message with the output of `diloco run` if it has exited."""
        return self._process.describe() if self._process.has_ended() else ""

    def text(self) -> str:
        """The output of ``diloco run`` so far."""
        return self._process.output()

    def start_other(self, name: str, *arguments: str) -> Process:
        """Runs ``python -m ...`` beside the fleet, as a user would. It ends with the fleet."""
        return Process(self._stack, [sys.executable, "-m", *arguments], self._folder / name)

    def interrupt(self, number: signal.Signals = signal.SIGINT) -> None:
        """Sends a signal to ``diloco run``."""
        self._process.send_signal(number)

    @contextlib.contextmanager
    def without_restarts(self) -> Iterator[None]:
        """Freezes ``diloco run``, so that a process that dies in the block stays away."""
        self.interrupt(signal.SIGSTOP)
        try:
            yield
        finally:
            self.interrupt(signal.SIGCONT)

    def wait(self) -> int:
        """Waits for the end of ``diloco run``; returns its exit code."""
        return self._process.wait(PATIENCE_S)

    def kill_everything(self) -> None:
        """Kills every process at once, including ``diloco run``."""
        self._kill_all()
        self._process.kill()
        # Also kill processes that were starting meanwhile. `diloco run` starts no more.
        wait_for(lambda: not self._kill_all(), "the end of every process")

    def _kill_all(self) -> set[int]:
        """Kills what is there; returns what that was."""
        pids = self.pids()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids

    def close(self) -> None:
        """Ends whatever is still there of this fleet, and sees that it is gone."""
        self._stack.close()
        self.kill_everything()


def first_after(lines: Lines, time_s: float) -> dict[str, Any] | None:
    """The first line that was written after a time."""
    return next((line for line in lines if line["time"] > time_s), None)


def between(lines: Lines, begin: float, end: float) -> Lines:
    """Lines written in a span of time."""
    return [line for line in lines if begin < line["time"] < end]
