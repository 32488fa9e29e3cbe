"""The crashes of a run's processes, with their causes."""

from dataclasses import dataclass

from decoupled_diloco.processes import describe_exit
from diloco_fleet.local.supervisor import CLEAN_STOP_CODES
from diloco_fleet.report.records import Mark, RunMetrics
from diloco_fleet.run_files import FLEET


@dataclass(frozen=True, slots=True, kw_only=True)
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
    found: dict[tuple[str, str], Crash] = {}
    for mark in metrics.marks_of(FLEET, "exit"):
        if cause := _cause(mark):
            process = str(mark.values.get("process"))
            before = found.get((process, cause))
            found[process, cause] = Crash(
                process=process,
                cause=cause,
                count=mark.count + (before.count if before else 0),
                global_step=mark.values.get("global_step", metrics.global_step_at(mark.time)),
            )
    return tuple(sorted(found.values(), key=lambda x: -x.count))


def _cause(mark: Mark) -> str:
    """Empty for an end that was clean, or that the supervisor brought about."""
    values = mark.values
    code = values.get("exit_code")
    if not isinstance(code, int):
        return str(values.get("cause", ""))
    if code in CLEAN_STOP_CODES or values.get("state") not in ("waiting", "failed"):
        return ""
    return f"{describe_exit(code)}{values.get('detail', '')}"
