"""The shutdown stages of a fleet. Each waits for some processes and escalates on a timeout."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.processes import file_bytes
from diloco_fleet.local.process import Process

KILL_WAIT_S: Final = 10.0
"""How long to wait for a killed process to exit."""

_LEAST_BYTES: Final = 1 << 27
"""A process that moves fewer bytes within a step's time is not working on the model's files."""

Step = tuple[signal.Signals | None, float]
"""A signal to send (None only waits), and how long to wait afterwards in seconds."""


@dataclass(slots=True)
class Stage:
    """A group of processes to wait for, and the signals to send if they take too long.

    Attributes:
        choose: returns the processes; called when the stage begins.
        escalation: the steps to take, in order.
        exempt: returns whether a process may take as long as it needs.
        awaits_files: whether a step's time begins again while the processes read or write large
            files, as for an export or the last check of a store.
        show: receives a message about processes that took too long.
    """

    choose: Callable[[], Sequence[Process]]
    escalation: list[Step]
    exempt: Callable[[Process], bool] = lambda _: False
    awaits_files: bool = True
    show: Callable[[str], None] = field(kw_only=True)
    _bound_s: float = 0.0
    _file_bytes: dict[str, int] = field(default_factory=dict)
    _processes: Sequence[Process] = ()
    _deadline: float | None = None
    _tried: str = ""

    def __call__(self, now: float) -> bool:
        """Advances the stage to a monotonic time; returns whether all its processes have ended."""
        if self._deadline is None:
            self._processes = self.choose()
        if self._deadline is None or now >= self._deadline:
            if working := self._working():
                self.show(f"waiting for {', '.join(working)} to finish with the model's files")
                self._deadline = now + self._bound_s
            else:
                self._escalate(now)
        # Stopping a process that awaits its restart ends it at once.
        return all(process.ended for process in self._processes)

    def _working(self) -> list[str]:
        """Returns the processes that have moved many bytes since the last call."""
        before = self._file_bytes
        running = self._processes if self.awaits_files else ()
        self._file_bytes = {x.name: file_bytes(x.pid) for x in running if x.pid is not None}
        return [
            name
            for name, count in self._file_bytes.items()
            if count - before.get(name, count) >= _LEAST_BYTES
        ]

    def _escalate(self, now: float) -> None:
        number, bound_s = self.escalation.pop(0) if self.escalation else (signal.SIGKILL, 1.0)
        late = [x for x in self._processes if not x.ended and not self.exempt(x)]
        if self._deadline is not None and late and number is not None:
            names = ", ".join(process.name for process in late)
            self.show(f"{names} did not end {self._tried}; next: {number.name}")
        self._bound_s = bound_s
        self._deadline = now + bound_s
        self._tried = f"within {bound_s:g} s" + (f" of {number.name}" if number else "")
        if number is not None:
            for process in late:
                process.stop(number)


def terminate_then_kill(drain_s: float) -> list[Step]:
    """Returns the steps that send SIGTERM and, after ``drain_s`` seconds, SIGKILL."""
    return [(signal.SIGTERM, drain_s), (signal.SIGKILL, KILL_WAIT_S)]
