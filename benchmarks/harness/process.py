"""Child processes that take orders on standard input and answer in a file of JSON lines."""

from __future__ import annotations

import ctypes
import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

import click

from benchmarks.harness.released import ROOT
from benchmarks.peers.job import LIMIT_S

POLL_S: Final = 0.05
_IDLE_WINDOW_S: Final = 0.3
_IDLE_CORES: Final = 0.05


def cpu_s_of(pid: int) -> float:
    """Processor time that a process has used."""
    clock = ctypes.c_int()  # /proc counts in ticks of 10 ms: too coarse for an idle process
    if error := ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


class Process:
    """A program and its children. ``stem`` names its log and its file of answers."""

    def __init__(
        self,
        stack: ExitStack,
        command: Sequence[str],
        stem: Path,
        variables: Mapping[str, str] | None = None,
    ) -> None:
        self._log, file = stem.with_suffix(".log"), stem.with_suffix(".jsonl")
        file.touch()
        self._file = stack.enter_context(file.open())
        self._rest = ""
        self._answers: list[dict[str, Any]] = []
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                cwd=ROOT,
                env={**os.environ, **(variables or {})},
                start_new_session=True,
            )
        self.pid = self._process.pid
        stack.enter_context(self._process)
        stack.callback(self.kill)

    def order(self, text: str = "") -> None:
        """Discards its answers, and sends a line to its standard input."""
        assert self._process.stdin is not None
        self._answers = []
        with suppress(BrokenPipeError):  # the caller notices when it reads the answer
            self._process.stdin.write(f"{text}\n".encode())

    def answers(self) -> list[dict[str, Any]]:
        """Those that are complete."""
        *lines, self._rest = (self._rest + self._file.read()).split("\n")
        self._answers += map(json.loads, lines)
        return self._answers

    def cpu_s(self) -> float:
        """User and system time of all its threads."""
        return cpu_s_of(self.pid)

    def has_ended(self) -> bool:
        """Does not reap it, so that its number is still its own in `kill`."""
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        return os.waitid(os.P_PID, self._process.pid, flags) is not None

    def last_words(self) -> str:
        """The end of its log."""
        return f"{self._log.name}: {self._log.read_text(errors='replace')[-1500:]}"

    def kill(self) -> None:
        """SIGKILL; again is harmless."""
        if self._process.returncode is None:
            os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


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
