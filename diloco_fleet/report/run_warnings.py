"""What went wrong in a run: its leaders' warnings, loss spikes after a fault, and crashes."""

import itertools
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.processes import describe_exit
from decoupled_diloco.telemetry.records import Mark
from diloco_fleet.local.supervisor import CLEAN_STOP_CODES
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import FLEET

_MIN_RISE: Final = 0.15
_MIN_RISE_SHARE: Final = 0.1
_MAX_NAMED_FAULTS: Final = 3
_PASSING: Final = (
    Reason.STALLED,
    Reason.NOT_STEPPING,
    Reason.ISLAND_SHRUNK,
    Reason.RELAY_LOST,
    Reason.RELAY_UNUSED,
    Reason.WORK_DISCARDED,
)


@dataclass(frozen=True, slots=True)
class RunWarning:
    """One warning.

    Attributes:
        time: unix time.
        global_step: the last committed global step at that time.
        reason: its code.
        subject: a learner id, or a part of the run.
        message: the cause and the remedy.
        resolved: True if the problem is known to have ended.
    """

    time: float
    global_step: int
    reason: str
    subject: str
    message: str
    resolved: bool = False

    @property
    def is_problem(self) -> bool:
        """False if it ended and has cost only time or bandwidth."""
        # The verdict names every crash, and one from outside says nothing about the script.
        was_killed = self.reason == Reason.LEARNER_FAILED and self.message == "killed by SIGKILL"
        return not (self.resolved and (self.reason in _PASSING or was_killed))

    def __str__(self) -> str:
        notes = f"global step {self.global_step}" + (", resolved" if self.resolved else "")
        return f"{self.subject}: {self.reason} ({notes}): {self.message}"


def run_warnings(metrics: RunMetrics) -> tuple[RunWarning, ...]:
    """Returns the warnings of all terms in the order of their times."""
    marks = sorted(metrics.hub_marks("warning", "warning_resolved", "fault"), key=lambda x: x.time)
    found = [*_journaled(marks), *_held_out_spikes(metrics, marks)]
    return tuple(sorted(found, key=lambda x: x.time))


def _journaled(marks: list[Mark]) -> list[RunWarning]:
    """Goes backwards, because a warning is resolved by any later mark that says so."""
    found = []
    resolved = set()
    for mark in reversed(marks):
        about = str(mark.values.get("reason")), str(mark.values.get("subject"))
        if mark.kind == "warning_resolved":
            resolved.add(about)
        elif mark.kind == "warning":
            step = mark.values.get("global_step", 0)
            message = str(mark.values.get("message"))
            found.append(RunWarning(mark.time, step, *about, message, about in resolved))
    return found[::-1]


def _held_out_spikes(metrics: RunMetrics, marks: list[Mark]) -> Iterator[RunWarning]:
    """Finds damage that a leader may miss, because it knows no loss from before its term."""
    evaluations = metrics.evaluations
    for index, (before, after) in enumerate(itertools.pairwise(evaluations)):
        limit = before.loss + max(_MIN_RISE, _MIN_RISE_SHARE * before.loss)
        if after.global_step <= before.global_step or after.loss <= limit:
            continue  # a restore of an earlier snapshot raises the loss on purpose
        # The damage may arrive only after the first evaluation that follows its fault.
        since = evaluations[max(index - 1, 0)].time
        faults = [
            str(x.values.get("text"))
            for x in marks
            if x.kind == "fault" and since <= x.time <= after.time
        ]
        if faults:
            yield RunWarning(
                time=after.time,
                global_step=after.global_step,
                reason=Reason.LOSS_SPIKE,
                subject="model",
                message=f"the held-out loss rose from {before.loss:.3g} to {after.loss:.3g} after "
                + " and ".join(faults[-_MAX_NAMED_FAULTS:]),
                resolved=evaluations[-1].loss <= before.loss,
            )


@dataclass(frozen=True, slots=True)
class Crash:
    """The ends of one process that had one cause.

    Attributes:
        process: its name.
        cause: the signal, the exit code and the error, as far as they are known.
        count: how often it happened.
        global_step: when it last happened.
    """

    process: str
    cause: str
    count: int
    global_step: int

    def __str__(self) -> str:
        times = "" if self.count == 1 else f" {self.count:,} times, last"
        return f"{self.process} went down{times} at global step {self.global_step:,}: {self.cause}"


def find_crashes(metrics: RunMetrics) -> tuple[Crash, ...]:
    """Returns the crashes, the most frequent first."""
    counts = Counter[tuple[str, str]]()
    steps = {}
    for mark in metrics.marks_of(FLEET, "exit"):
        if cause := _cause(mark):
            about = str(mark.values.get("process")), cause
            counts[about] += mark.count
            steps[about] = mark.values.get("global_step", metrics.global_step_at(mark.time))
    return tuple(Crash(*about, count, steps[about]) for about, count in counts.most_common())


def _cause(mark: Mark) -> str:
    """Empty for an end that was clean, or that the supervisor brought about."""
    values = mark.values
    code = values.get("exit_code")
    if not isinstance(code, int):
        return str(values.get("cause", ""))
    if code in CLEAN_STOP_CODES or values.get("state") not in ("waiting", "failed"):
        return ""
    return f"{describe_exit(code)}{values.get('detail', '')}"
