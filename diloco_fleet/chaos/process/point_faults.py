"""Faults that processes inject into themselves: at a fault point, in their clock or their disk.

The fault script is passed in their environment. Files arm it while they run.
"""

import json
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from decoupled_diloco.fault_points import VARIABLE, FaultAction, FaultPoint, Faults
from decoupled_diloco.fault_points import Fault as PointFault
from decoupled_diloco.files import write_file
from decoupled_diloco.telemetry.records import Evaluation, Mark, Round, Step
from diloco_fleet.chaos.scenario import FaultKind, Scenario
from diloco_fleet.chaos.schedule import Injection
from diloco_fleet.chaos.undo import Keep
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import EVALUATOR

_ACTIONS: Final = {FaultKind.KILL: FaultAction.KILL, FaultKind.FREEZE: FaultAction.STOP}
_SLACK_S: Final = 1.0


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
        schedule: its planned injections.
    """

    def __init__(self, folder: Path, scenario: Scenario, schedule: Sequence[Injection]) -> None:
        self._folder = folder
        self._log = folder / "faults.jsonl"
        self._clocks = folder / "clocks"
        self._disks = folder / "disks"
        self._is_needed = any(fault.is_scripted for fault in scenario.faults)
        self._has_hangs = any(fault.fault is FaultKind.DISK_HANG for fault in scenario.faults)
        self.skews: list[Skew] = []
        """The intervals of clock skew that have ended."""
        self._faults = [
            PointFault(
                name=str(injection.number),
                point=FaultPoint(fault.on),
                action=_ACTIONS[fault.fault],
                after=folder / f"arm-{injection.number}",
            )
            for injection in schedule
            if (fault := scenario.faults[injection.fault_index]).at_point
        ]

    def environment(self) -> dict[str, str]:
        """Creates the directory and returns the fleet's variables; none if no fault is scripted."""
        if not self._is_needed:
            return {}
        self._clocks.mkdir(parents=True)
        self._disks.mkdir()
        disks = self._disks if self._has_hangs else None
        script = Faults(log=self._log, faults=self._faults, clock=self._clocks, disks=disks)
        return {VARIABLE: script.to_text()}

    def arm(self, number: int, process: str, keep: Keep) -> None:
        """Arms an injection for processes whose name matches a pattern, until it is undone."""
        file = self._folder / f"arm-{number}"
        keep(partial(file.unlink, missing_ok=True))
        write_file(file, process)

    def triggered(self) -> dict[int, str]:
        """Returns the process that triggered each injection, by injection number."""
        try:
            lines = self._log.read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return {}
        found = [json.loads(line) for line in lines if line.endswith("}")]
        return {int(entry["name"]): str(entry["process"]) for entry in found}

    def skew_clock(self, process: str, offset_s: float, keep: Keep) -> None:
        """Offsets a process's wall clock, until that is undone."""
        file = self._clocks / process
        begin = time.time()
        # Undo actions run in reverse, so the interval is recorded after the clock is right.
        keep(lambda: self.skews.append(Skew(process, offset_s, begin, time.time())))
        keep(partial(file.unlink, missing_ok=True))
        write_file(file, repr(offset_s))

    def hang_disk(self, process: str, folder: Path, keep: Keep) -> None:
        """Makes a process wait whenever it opens a file in a folder, until that is undone."""
        link = self._disks / process
        keep(partial(link.unlink, missing_ok=True))
        link.symlink_to(folder.resolve())


def with_true_times(metrics: RunMetrics, skews: Sequence[Skew]) -> RunMetrics:
    """Returns the metrics with the injected clock offsets removed.

    A record is corrected if its timestamp lies in the skewed interval as the skewed clock showed
    it. If the offset is shorter than the interval, records near the edges are ambiguous.
    """

    def right[T: (Step, Round, Mark, Evaluation)](process: str, record: T) -> T:
        for skew in skews:
            true = record.time - skew.offset_s
            if skew.process == process and skew.begin - _SLACK_S <= true <= skew.end + _SLACK_S:
                return replace(record, time=true)
        return record

    return replace(
        metrics,
        steps={
            name: tuple(right(name, step) for step in steps)
            for name, steps in metrics.steps.items()
        },
        rounds=tuple(right(entry.synchronizer, entry) for entry in metrics.rounds),
        marks={
            name: tuple(right(name, mark) for mark in marks)
            for name, marks in metrics.marks.items()
        },
        evaluations=tuple(right(EVALUATOR, entry) for entry in metrics.evaluations),
    )
