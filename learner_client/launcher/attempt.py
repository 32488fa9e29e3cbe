"""Reads the log and the journal of one run of a process."""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.telemetry.segments import end_of, read_range
from decoupled_diloco.values.endings import RunProgress
from learner_client.launcher.output import last_error_in, tail_of

_READ_BYTES: Final = 65536
_POSITIONS: Final = ("joined", "step", "stop")
_ERROR_OR_LATER_WORK: Final = ("error", "start", "joined", "step")


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptProgress:
    """How far a learner got, according to the library's journal.

    Attributes:
        joined: it joined the fleet.
        num_steps: inner steps that it made.
        finished: it left the fleet because the run is complete.
        has_met: the script's passes were over: it had ended with all sites, or found none left.
        drained: it left the fleet because an operator asked it to.
        has_left: it left the fleet for any reason.
        run: the run's progress at its last inner step or join.
        error: the last error that the library raised, unless the script trained on after it.
    """

    joined: bool = False
    num_steps: int = 0
    finished: bool = False
    has_met: bool = False
    drained: bool = False
    has_left: bool = False
    run: RunProgress = field(default_factory=RunProgress)
    error: DilocoError | None = None

    @property
    def is_over(self) -> bool:
        """Whether the run has ended, so that a restart would train nothing."""
        return self.finished or self.has_met

    def check_not_early(self) -> None:
        """Raises ``ENDED_EARLY`` if the learner stopped long before the run's end."""
        if not self.finished and self.run.is_early:
            raise DilocoError(Reason.ENDED_EARLY, self.run.describe_early_end("the command"))


class Attempt:
    """One run of a process. Create it before starting the process: earlier output is skipped.

    Args:
        log: file that receives the output of the process; None if it is not read.
        journal: JSONL file that the library writes in that process; None if it is not read.
        is_new: False takes the earlier runs in the journal as this one.
    """

    def __init__(self, log: Path | None, journal: Path | None, *, is_new: bool = True) -> None:
        self._log = log
        self._log_start = end_of(log) if log is not None else 0
        self._journal = journal
        self._journal_start = end_of(journal) if journal is not None and is_new else 0

    def progress(self) -> AttemptProgress:
        """Returns the progress according to the first and last journal lines of this run."""
        if self._journal is None:
            return AttemptProgress()
        head = _records(_read(self._journal, self._journal_start, from_end=False))
        tail = _records(_read(self._journal, self._journal_start, from_end=True))
        steps = [x.get("local_step", 0) for x in (*head, *tail) if x.get("kind") == "step"]
        first_step = steps[0] if head and steps else 1  # Rotation may have removed the head.
        ends = [x for x in tail if x.get("kind") in {"joined", "stop"}]
        last = ends[-1] if ends else {}
        since_join = takewhile(lambda x: x.get("kind") not in {"start", "joined"}, reversed(tail))
        meetings = [x for x in since_join if x.get("kind") == "met"]
        run = {k: v for x in (*head, *tail) if x.get("kind") in _POSITIONS for k, v in x.items()}
        return AttemptProgress(
            joined=bool(steps) or any(x.get("kind") == "joined" for x in (*head, *tail)),
            num_steps=max(steps[-1] - first_step, 0) + 1 if steps else 0,
            finished=bool(last.get("finished")),
            has_met=any(x.get("is_last") or not steps for x in meetings),
            drained=bool(last.get("draining")),
            has_left=last.get("kind") == "stop",
            run=RunProgress(
                global_step=run.get("global_step", 0),
                last_step=run.get("total_global_steps", 0),
                num_tokens=run.get("run_tokens", 0),
                total_tokens=run.get("total_tokens", 0),
            ),
            error=_error_in(tail),
        )

    def log_tail(self) -> list[str]:
        """Returns the last lines of output before torchrun's failure summary."""
        return tail_of(self.output())

    def last_error(self) -> str:
        """Returns the last error line of the output; see `last_error_in`."""
        return last_error_in(self.output())

    def output(self) -> str:
        """Returns the end of the output."""
        return "" if self._log is None else _read(self._log, self._log_start, from_end=True)


def _error_in(records: list[dict[str, Any]]) -> DilocoError | None:
    marks = [x for x in records if x.get("kind") in _ERROR_OR_LATER_WORK]
    last = marks[-1] if marks else {}
    if last.get("kind") != "error":
        return None
    return DilocoError(reason_of(last.get("reason", "")), last.get("message", ""))


def _read(path: Path, start: int, *, from_end: bool) -> str:
    """Reads a bounded piece of what follows offset ``start``; empty if it cannot be read."""
    start = max(end_of(path) - _READ_BYTES, start) if from_end else start
    return read_range(path, start, start + _READ_BYTES).decode("utf-8", errors="replace")


def _records(text: str) -> list[dict[str, Any]]:
    records = []
    for line in text.splitlines():
        with suppress(ValueError):  # the first and last lines may be partial
            records.append(json.loads(line))
    return [record for record in records if isinstance(record, dict)]
