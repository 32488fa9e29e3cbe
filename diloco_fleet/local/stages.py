"""The shutdown stages of a fleet. Each waits for some processes and escalates on a timeout."""

from __future__ import annotations

import signal
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from diloco_fleet.local.process import Process

KILL_WAIT_S: Final = 10.0
"""How long to wait for a killed process to exit."""

Step = tuple[signal.Signals | None, float]
"""A signal to send (None only waits), and how long to wait afterwards in seconds."""


@dataclass(slots=True)
class Stage:
    """A group of processes to wait for, and the signals to send if they take too long.

    Attributes:
        choose: returns the processes; called when the stage begins.
        escalation: the steps to take, in order.
        exempt: returns whether a process may take as long as it needs.
    """

    choose: Callable[[], Sequence[Process]]
    escalation: list[Step]
    exempt: Callable[[Process], bool] = lambda _: False
    _processes: Sequence[Process] = ()
    _deadline: float | None = None
    _tried: str = ""

    def advance(self, now: float, late: Callable[[str], None]) -> bool:
        """Advances the stage; returns whether all its processes have ended.

        Args:
            now: monotonic, seconds.
            late: receives a message about processes that took too long.
        """
        if self._deadline is None:
            self._processes = self.choose()
        if self._deadline is None or now >= self._deadline:
            self._escalate(now, late)
        # Stopping a process that awaits its restart ends it at once.
        return all(process.ended for process in self._processes)

    def _escalate(self, now: float, show: Callable[[str], None]) -> None:
        number, bound_s = self.escalation.pop(0) if self.escalation else (signal.SIGKILL, 1.0)
        late = [x for x in self._processes if not x.ended and not self.exempt(x)]
        if self._deadline is not None and late and number is not None:
            names = ", ".join(process.name for process in late)
            show(f"{names} did not end {self._tried}; next: {number.name}")
        self._deadline = now + bound_s
        self._tried = f"within {bound_s:g} s" + (f" of {number.name}" if number else "")
        if number is not None:
            for process in late:
                process.stop(number)


@dataclass(frozen=True, slots=True)
class Task:
    """A stage that waits for work of the supervisor's own, which has its own timeout."""

    is_over: Callable[[], bool]

    def advance(self, _now: float, _late: Callable[[str], None]) -> bool:
        """Returns whether the work is over."""
        return self.is_over()


def terminate_then_kill(drain_s: float) -> list[Step]:
    """Returns the steps that send SIGTERM and, after ``drain_s`` seconds, SIGKILL."""
    return [(signal.SIGTERM, drain_s), (signal.SIGKILL, KILL_WAIT_S)]
