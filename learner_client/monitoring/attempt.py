"""Reads the log and the journal of one run of a process."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.telemetry.segments import end_of, read_range
from decoupled_diloco.values.endings import describe_early_end, is_early

_READ_BYTES: Final = 65536
_TAIL_LINES: Final = 25
_POSITIONS: Final = ("joined", "step", "stop")
_TORCHRUN_SUMMARY: Final = re.compile(
    r"distributed/elastic/.*(Sending process \d+ closing signal|failed \(exitcode: [1-9])"
)
_RANK_PREFIX: Final = re.compile(r"^\[rank\d+\]: ?")
_EXCEPTION: Final = re.compile(r"[\w.]+(Error|Exception)\b(:|$)")
_REASON: Final = re.compile(r"(?:error|[\w.]+Error): ([A-Z_]+): (.*)")
"""Matches a ``DilocoError`` as our commands print it, or at the end of a traceback."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptProgress:
    """How far a learner got, according to the library's journal.

    Attributes:
        joined: it joined the fleet.
        num_steps: inner steps that it made.
        finished: it left the fleet because the run is complete.
        drained: it left the fleet because an operator asked it to.
        has_left: it left the fleet for any reason.
        global_step: that of its last inner step or join.
        total_global_steps: the length of the run; 0 if it has no end or is unknown.
    """

    joined: bool = False
    num_steps: int = 0
    finished: bool = False
    drained: bool = False
    has_left: bool = False
    global_step: int = 0
    total_global_steps: int = 0

    def check_not_early(self) -> None:
        """Raises ``ENDED_EARLY`` if the learner stopped long before the run's last global step."""
        if not self.finished and is_early(self.global_step, self.total_global_steps):
            raise DilocoError(
                Reason.ENDED_EARLY,
                describe_early_end("the command", self.global_step, self.total_global_steps),
            )


class Attempt:
    """One run of a process. Create it before starting the process: earlier output is skipped.

    Args:
        log: file that receives the output of the process; None if it is not read.
        journal: JSONL file that the library writes in that process; None if it is not read.
    """

    def __init__(self, log: Path | None, journal: Path | None) -> None:
        self._log = log
        self._log_start = end_of(log) if log is not None else 0
        self._journal = journal
        self._journal_start = end_of(journal) if journal is not None else 0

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
        run = {k: v for x in (*head, *tail) if x.get("kind") in _POSITIONS for k, v in x.items()}
        return AttemptProgress(
            joined=bool(steps) or any(x.get("kind") == "joined" for x in (*head, *tail)),
            num_steps=max(steps[-1] - first_step, 0) + 1 if steps else 0,
            finished=bool(last.get("finished")),
            drained=bool(last.get("draining")),
            has_left=last.get("kind") == "stop",
            global_step=run.get("global_step", 0),
            total_global_steps=run.get("total_global_steps", 0),
        )

    def log_tail(self) -> list[str]:
        """Returns the last lines of output before torchrun's failure summary."""
        return _tail_of(self._output())

    def last_error(self) -> str:
        """Returns the last error line of the output; see `last_error_in`."""
        return last_error_in(self._output())

    def _output(self) -> str:
        return "" if self._log is None else _read(self._log, self._log_start, from_end=True)


def last_error_in(output: str) -> str:
    """Returns the last error line of a process's output, else its last line; empty without any."""
    lines = [_RANK_PREFIX.sub("", line) for line in _tail_of(output)]
    ours = [line for line in lines if line.startswith("error: ")]
    raised = [line for line in lines if _EXCEPTION.match(line)]
    return (ours or raised or lines or [""])[-1].strip()


def library_error_in(line: str) -> DilocoError | None:
    """Returns the error that one of our commands or a traceback printed as this line, if any."""
    found = _REASON.fullmatch(line)
    if found is None or found[1] not in Reason.__members__:
        return None
    return DilocoError(Reason[found[1]], found[2])


def _tail_of(output: str) -> list[str]:
    lines = output.strip().splitlines()
    end = next((n for n, line in enumerate(lines) if _TORCHRUN_SUMMARY.search(line)), None)
    return (lines[:end] or lines)[-_TAIL_LINES:]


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
