"""Faults that processes inject into themselves: at a fault point, in their clock or their disk.

The fault script is passed in their environment. Files arm it while they run.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.fault_points import VARIABLE, FaultAction, FaultPoint, Faults
from decoupled_diloco.fault_points import Fault as PointFault
from decoupled_diloco.files import write_file
from diloco_fleet.chaos.scenario import FaultKind, Scenario
from diloco_fleet.chaos.schedule import Injection

_ACTIONS: Final = {FaultKind.KILL: FaultAction.KILL, FaultKind.FREEZE: FaultAction.STOP}


@dataclass(frozen=True, slots=True)
class Skew:
    """An interval of Unix time in which a process's wall clock had an offset."""

    process: str
    offset_s: float
    begin: float
    end: float


class PointFaults:
    """The fault script of one fleet.

    Args:
        folder: directory for the log, the arming files, the clock offsets and the hung disks.
        scenario: the scenario to run.
        injections: the injections at fault points.
    """

    def __init__(self, folder: Path, scenario: Scenario, injections: Sequence[Injection]) -> None:
        self._folder = folder
        self._log = folder / "faults.jsonl"
        self._clocks = folder / "clocks"
        has_hangs = any(fault.fault is FaultKind.DISK_HANG for fault in scenario.faults)
        self._disks = folder / "disks" if has_hangs else None
        self._since: dict[str, tuple[float, float]] = {}
        self._skews: list[Skew] = []
        self._faults = [
            PointFault(
                name=str(injection.number),
                point=FaultPoint(scenario.faults[injection.fault_index].on),
                action=_ACTIONS[scenario.faults[injection.fault_index].fault],
                after=folder / f"arm-{injection.number}",
            )
            for injection in injections
        ]

    def environment(self) -> dict[str, str]:
        """Creates the directory and returns the environment variables for the fleet."""
        self._clocks.mkdir(parents=True)
        if self._disks is not None:
            self._disks.mkdir()
        script = Faults(log=self._log, faults=self._faults, clock=self._clocks, disks=self._disks)
        return {VARIABLE: script.to_text()}

    def arm(self, number: int, process: str) -> None:
        """Arms an injection for processes whose name matches a pattern."""
        write_file(self._folder / f"arm-{number}", process)

    def disarm(self, number: int) -> None:
        """Disarms an injection."""
        (self._folder / f"arm-{number}").unlink(missing_ok=True)

    def triggered(self) -> dict[int, str]:
        """Returns the process that triggered each injection, by injection number."""
        try:
            lines = self._log.read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return {}
        found = [json.loads(line) for line in lines if line.endswith("}")]
        return {int(entry["name"]): str(entry["process"]) for entry in found}

    def set_clock_wrong(self, process: str, offset_s: float) -> None:
        """Offsets a process's wall clock."""
        self._since[process] = (time.time(), offset_s)
        write_file(self._clocks / process, repr(offset_s))

    def set_clock_right(self, process: str) -> None:
        """Removes the offset from a process's wall clock."""
        (self._clocks / process).unlink(missing_ok=True)
        if process in self._since:
            begin, offset_s = self._since.pop(process)
            self._skews.append(Skew(process, offset_s, begin, time.time()))

    def hang_disk(self, process: str, folder: Path) -> None:
        """Makes a process wait whenever it opens a file in a folder."""
        assert self._disks is not None, "the scenario has this fault"
        (self._disks / process).symlink_to(folder.resolve())

    def release_disk(self, process: str) -> None:
        """Ends `hang_disk`. The waiting calls go on."""
        assert self._disks is not None, "the scenario has this fault"
        (self._disks / process).unlink(missing_ok=True)

    def skews(self) -> tuple[Skew, ...]:
        """Returns all intervals of clock skew so far."""
        now = time.time()
        wrong = [Skew(name, by_s, begin, now) for name, (begin, by_s) in self._since.items()]
        return (*self._skews, *wrong)
