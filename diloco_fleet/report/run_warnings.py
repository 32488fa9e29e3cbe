"""The warnings of a run: those of every leader, and spikes of the held-out loss after a fault."""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.errors import Reason
from diloco_fleet.report.records import Mark, RunMetrics
from diloco_fleet.run_files import is_synchronizer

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


@dataclass(frozen=True, slots=True, kw_only=True)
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
        return not (self.resolved and self.reason in _PASSING)

    def __str__(self) -> str:
        notes = f"global step {self.global_step}" + (", resolved" if self.resolved else "")
        return f"{self.subject}: {self.reason} ({notes}): {self.message}"


def run_warnings(metrics: RunMetrics) -> tuple[RunWarning, ...]:
    """Returns the warnings of all terms in the order of their times."""
    marks = [x for name, own in metrics.marks.items() if is_synchronizer(name) for x in own]
    marks.sort(key=lambda x: x.time)
    found = [*_journaled(marks), *_held_out_spikes(metrics, marks)]
    return tuple(sorted(found, key=lambda x: x.time))


def _journaled(marks: list[Mark]) -> list[RunWarning]:
    found: list[RunWarning] = []
    unresolved: dict[tuple[str, str], list[int]] = {}
    for mark in marks:
        values = mark.values
        reason = str(values.get("reason"))
        subject = str(values.get("subject"))
        if mark.kind == "warning":
            unresolved.setdefault((reason, subject), []).append(len(found))
            step = values.get("global_step", 0)
            message = str(values.get("message"))
            found.append(
                RunWarning(
                    time=mark.time,
                    global_step=step,
                    reason=reason,
                    subject=subject,
                    message=message,
                )
            )
        elif mark.kind == "warning_resolved":
            for index in unresolved.pop((reason, subject), ()):
                found[index] = replace(found[index], resolved=True)
    return found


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
