"""Starts, observes and ends a process, for benchmarks and tests.

This imports nothing of the product, so it works the same beside the source of any release.
"""

import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.polling import WaitError, wait_for
from benchmarks.harness.released import ROOT

DILOCO: Final = (sys.executable, "-m", "diloco_fleet.cli")
SYNCHRONIZER: Final = (sys.executable, "-m", "synchronizer_server.cli")
LIMIT_S: Final = 280.0
"""The longest wait for a condition. It ends before pytest's timeout, which would show no log."""
END_S: Final = 60.0
DIE_WITH_PARENT: Final = ("setpriv", "--pdeathsig=KILL")


class Process:
    """A program in a session of its own. It is never restarted, and dies with the starting thread.

    It may take orders on standard input and answer in a file of JSON lines. It finds the programs
    of this Python's environment first on its ``PATH``.

    Args:
        stack: kills the program's process group when it closes.
        command: the program and its arguments; a prefix such as ``nsenter`` must execute the rest.
        stem: output is appended to ``STEM.log``, and answers are read from ``STEM.jsonl``.
        variables: changes to the environment; None removes a variable.
        cwd: its working directory.
    """

    def __init__(
        self,
        stack: ExitStack | AsyncExitStack,
        command: Sequence[object],
        stem: Path,
        variables: Mapping[str, str | None] | None = None,
        *,
        cwd: Path = ROOT,
    ) -> None:
        self.name = stem.name
        self.log = stem.with_suffix(".log")
        self._answer_file = stem.with_suffix(".jsonl")
        self._num_bytes_read = 0
        self._answers: list[dict[str, Any]] = []
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*DIE_WITH_PARENT, *map(str, command)],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=cwd,
                env=environment(variables),
                start_new_session=True,
            )
        self.pid = self._process.pid
        self.peak_bytes = 0
        """Its largest resident memory; known after `wait`, `stop` or `kill`."""
        stack.enter_context(self._process)
        stack.callback(self.kill)

    def order(self, text: str = "") -> None:
        """Discards its answers, and sends a line to its standard input."""
        assert self._process.stdin is not None
        self._answers = []
        with suppress(BrokenPipeError):  # the caller notices when it reads the answer
            self._process.stdin.write(f"{text}\n".encode())

    def answers(self) -> list[dict[str, Any]]:
        """Returns the complete answers since the last order."""
        with suppress(FileNotFoundError), self._answer_file.open("rb") as file:
            file.seek(self._num_bytes_read)
            *lines, unfinished = file.read().split(b"\n")
            self._num_bytes_read = file.tell() - len(unfinished)
            self._answers += map(json.loads, lines)
        return self._answers

    def cpu_s(self) -> float:
        """User and system time of all its threads."""
        clock = ctypes.c_int()  # /proc counts in ticks of 10 ms: too coarse for an idle process
        if error := ctypes.CDLL(None).clock_getcpuclockid(self.pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        return time.clock_gettime(clock.value)

    def poll(self) -> int | None:
        """Returns the exit code, which is negative for a signal, or None while it runs.

        This does not reap the process, so that its pid cannot be reused before `kill`.
        """
        if self._process.returncode is not None:
            return self._process.returncode
        end = os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
        if end is None:
            return None
        return end.si_status if end.si_code == os.CLD_EXITED else -end.si_status

    def has_ended(self) -> bool:
        """Whether it has exited."""
        return self.poll() is not None

    def output(self) -> str:
        """Returns its whole log."""
        return self.log.read_text(errors="replace")

    def describe(self) -> str:
        """Returns its state and the end of its log, for an error message."""
        state = f"exit code {self.poll()}" if self.has_ended() else "running"
        return f"{self.log.name} ({state}): {self.output()[-4000:]}"

    def wait_until[T](self, condition: Callable[[], T | None], what: str = "a condition") -> T:
        """Polls a condition and returns its value. See `wait_while_running`."""
        return wait_while_running([self], condition, what)

    def wait(self, timeout_s: float = LIMIT_S) -> int:
        """Waits for its exit and returns the exit code. Raises WaitError if time runs out."""
        try:
            wait_for(self.has_ended, "the end of a process", timeout_s=timeout_s)
        except WaitError as error:
            raise WaitError(f"{error}\n{self.describe()}") from None
        return self.kill()

    def finish(self, timeout_s: float = LIMIT_S) -> str:
        """Waits for its exit and returns its output. Raises ClickException unless it succeeded."""
        if self.wait(timeout_s):
            raise click.ClickException(f"a process failed\n{self.describe()}")
        return self.output()

    def send_signal(self, number: signal.Signals) -> None:
        """Sends a signal to the program, but not to its children."""
        if not self.has_ended():
            os.kill(self.pid, number)

    def stop(self) -> int:
        """Sends SIGTERM, and kills it after ``END_S``. Returns the exit code."""
        self.send_signal(signal.SIGTERM)
        with suppress(WaitError):
            self.wait(END_S)
        return self.kill()

    def kill(self) -> int:
        """Kills what is left of its process group. Returns the exit code."""
        if self._process.returncode is None:
            os.killpg(self.pid, signal.SIGKILL)
            _, status, usage = os.wait4(self.pid, 0)
            self._process.returncode = os.waitstatus_to_exitcode(status)
            self.peak_bytes = 1024 * usage.ru_maxrss
        return self._process.returncode


def environment(changes: Mapping[str, str | None] | None = None) -> dict[str, str]:
    """Returns our variables as in an activated virtual environment. None removes a variable."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    variables = {**os.environ, "PATH": path, **(changes or {})}
    return {name: value for name, value in variables.items() if value is not None}


def start_run(stack: ExitStack, root: Path, *arguments: str, stem: Path | None = None) -> Process:
    """Starts ``diloco run`` without the user's ``DILOCO_*`` variables. The stack drains it.

    The log lies beside the run directory ``root``, unless ``stem`` says otherwise.
    """
    return start_fleet(stack, ["run", f"--run-dir={root.absolute()}", *arguments], stem or root)


def start_fleet(stack: ExitStack, arguments: Sequence[str], stem: Path) -> Process:
    """Like `start_run`, for any ``diloco`` command that starts a fleet."""
    unset = {name: None for name in os.environ if name.startswith("DILOCO_")}
    process = Process(stack, [*DILOCO, *arguments], stem, {"GLOO_SOCKET_IFNAME": "lo", **unset})
    stack.callback(process.stop)
    return process


@contextmanager
def spawned(target: Callable[..., None], *arguments: object) -> Iterator[Connection]:
    """Runs ``target(pipe, *arguments)`` in a new interpreter; yields the pipe's other end."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=target, args=(theirs, *arguments), daemon=True)
    process.start()
    theirs.close()
    try:
        yield ours
    finally:
        process.kill()
        process.join()


def check_running(processes: Collection[Process]) -> None:
    """Raises ClickException, with the end of its log, if a process has ended."""
    for process in processes:
        if process.has_ended():
            raise click.ClickException(f"a process has ended\n{process.describe()}")


def wait_while_running[T](
    processes: Collection[Process], condition: Callable[[], T | None], what: str = "a condition"
) -> T:
    """Polls a condition and returns its value.

    Raises:
        WaitError: a process ended first, or ``LIMIT_S`` passed. It has the ends of the logs.
    """

    def ended() -> str:
        return "a process has ended" if any(x.has_ended() for x in processes) else ""

    try:
        return wait_for(condition, what, timeout_s=LIMIT_S, ended=ended)
    except WaitError as error:
        suspects = [x for x in processes if x.has_ended()] or processes
        raise WaitError("\n".join([str(error), *(x.describe() for x in suspects)])) from None
