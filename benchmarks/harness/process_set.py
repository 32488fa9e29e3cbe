"""The base of the fleets that benchmarks and tests start process by process."""

import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.process import Process, check_running, wait_while_running
from benchmarks.harness.released import ROOT

_IDLE_WINDOW_S: Final = 0.3
_IDLE_CORES: Final = 0.05


class ProcessSet:
    """Named processes that must keep running: every wait fails as soon as one ends by itself.

    Args:
        stack: kills the processes when it closes.
        folder: takes the logs and the answers; by default one that the stack removes.
        variables: changes to the environment of all processes, for example to run a release.
        cwd: their working directory.

    Attributes:
        processes: those that were started and not killed, by name.
    """

    def __init__(
        self,
        stack: ExitStack,
        folder: Path | None = None,
        variables: Mapping[str, str] | None = None,
        *,
        cwd: Path = ROOT,
    ) -> None:
        self.folder = folder or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.processes: dict[str, Process] = {}
        self._stack = stack
        self._variables = variables or {}
        self._cwd = cwd

    def start(self, name: str, command: Sequence[object], /, **variables: str | None) -> Process:
        """Starts a process. It logs to ``NAME.log``, and may answer in `answers_of` its name."""
        changes = {**self._variables, **variables}
        process = Process(self._stack, command, self.folder / name, changes, cwd=self._cwd)
        self.processes[name] = process
        return process

    def answers_of(self, name: str) -> str:
        """Returns the path of the file in which a process answers."""
        return str(self.folder / f"{name}.jsonl")

    def kill(self, name: str) -> None:
        """Kills a process and forgets it."""
        self.processes.pop(name).kill()

    def check(self) -> None:
        """Raises ClickException if a process has ended."""
        check_running(self.processes.values())

    def wait_until[T](self, condition: Callable[[], T | None], what: str = "a condition") -> T:
        """Polls a condition and returns its value. See `wait_while_running`."""
        return wait_while_running(self.processes.values(), condition, what)

    def ask(self, workers: Sequence[Process], order: str = "") -> list[dict[str, Any]]:
        """Sends an order to some processes, and returns the first answer of each."""
        for worker in workers:
            worker.order(order)
        self.wait_until(lambda: all(x.answers() for x in workers), "the workers' answers")
        return [x.answers()[0] for x in workers]

    def cpu_s(self) -> dict[str, float]:
        """Returns the CPU time that each process has used."""
        return {name: process.cpu_s() for name, process in self.processes.items()}

    def wait_until_idle(self, servers: Sequence[Process]) -> None:
        """Waits until some processes use next to no CPU time."""

        def is_idle() -> bool:
            before = sum(x.cpu_s() for x in servers)
            time.sleep(_IDLE_WINDOW_S)
            return sum(x.cpu_s() for x in servers) - before < _IDLE_CORES * _IDLE_WINDOW_S

        self.wait_until(is_idle, "the end of background work")
