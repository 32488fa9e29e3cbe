"""Starts, observes and ends the processes of all benchmarks."""

from __future__ import annotations

import ctypes
import json
import math
import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.released import ROOT
from benchmarks.peers.job import LIMIT_S
from diloco_fleet.local.launch import launch_command

DILOCO: Final = (sys.executable, "-m", "diloco_fleet.cli")
SYNCHRONIZER: Final = (sys.executable, "-m", "synchronizer_server.cli")
POLL_S: Final = 0.05
END_S: Final = 60.0
_IDLE_WINDOW_S: Final = 0.3
_IDLE_CORES: Final = 0.05


class Process:
    """A program that runs in the project's folder, and dies with the benchmark.

    It may take orders on standard input and answer in a file of JSON lines.

    Args:
        stack: kills the program's process group when it closes.
        command: the program and its arguments.
        stem: output is appended to ``STEM.log``, and answers are read from ``STEM.jsonl``.
        variables: changes to the environment; None removes a variable.
    """

    def __init__(
        self,
        stack: ExitStack | AsyncExitStack,
        command: Sequence[str],
        stem: Path,
        variables: Mapping[str, str | None] | None = None,
    ) -> None:
        self._log, self._answer_file = stem.with_suffix(".log"), stem.with_suffix(".jsonl")
        self._num_bytes_read = 0
        self._answers: list[dict[str, Any]] = []
        # The variables may select an earlier release's source, which must not affect the launcher.
        changes = (variables or {}).items()
        env = ["env", *(f"-u{name}" for name, value in changes if value is None)]
        env += [f"{name}={value}" for name, value in changes if value is not None]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                launch_command([*env, *command]),
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=ROOT,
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

    def has_ended(self) -> bool:
        """Does not reap the process, so that its pid cannot be reused before `kill`."""
        if self._process.returncode is not None:
            return True
        return os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None

    def output(self) -> str:
        """Returns its whole log."""
        return self._log.read_text(errors="replace")

    def last_words(self) -> str:
        """Returns the name and the end of its log."""
        return f"{self._log.name}: {self.output()[-1500:]}"

    def wait(self, timeout_s: float = math.inf) -> int:
        """Waits for its exit, and kills it if time runs out. Returns the exit code."""
        deadline = time.monotonic() + timeout_s
        while not self.has_ended() and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return self.kill()

    def stop(self) -> int:
        """Sends SIGTERM and allows ``END_S`` for the exit. Returns the exit code."""
        if not self.has_ended():
            os.kill(self.pid, signal.SIGTERM)
        return self.wait(END_S)

    def kill(self) -> int:
        """Kills what is left of its process group. Returns the exit code."""
        if self._process.returncode is None:
            os.killpg(self.pid, signal.SIGKILL)
            _, status, usage = os.wait4(self.pid, 0)
            self._process.returncode = os.waitstatus_to_exitcode(status)
            self.peak_bytes = 1024 * usage.ru_maxrss
        return self._process.returncode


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


def check_running(processes: Sequence[Process]) -> None:
    """Raises ClickException, with the end of its log, if a process has ended."""
    for process in processes:
        if process.has_ended():
            raise click.ClickException(f"a process has ended\n{process.last_words()}")


def wait_for(is_done: Callable[[], bool], processes: Sequence[Process]) -> None:
    """Polls a condition; raises ClickException if a process ends first or time runs out."""
    deadline = time.monotonic() + LIMIT_S
    while not is_done():
        check_running(processes)
        if time.monotonic() > deadline:
            logs = "\n".join(x.last_words() for x in processes)
            raise click.ClickException(f"the fleet hung for {LIMIT_S:g} s\n{logs}")
        time.sleep(POLL_S)


def ask(
    workers: Sequence[Process], fleet: Sequence[Process], order: str = ""
) -> list[dict[str, Any]]:
    """Sends an order to the workers and returns their answers. The fleet must keep running."""
    for worker in workers:
        worker.order(order)
    wait_for(lambda: all(x.answers() for x in workers), fleet)
    return [x.answers()[0] for x in workers]


def wait_until_idle(processes: Sequence[Process]) -> None:
    """Waits until the processes use next to no CPU time."""

    def is_idle() -> bool:
        before = sum(x.cpu_s() for x in processes)
        time.sleep(_IDLE_WINDOW_S)
        return sum(x.cpu_s() for x in processes) - before < _IDLE_CORES * _IDLE_WINDOW_S

    wait_for(is_idle, processes)
