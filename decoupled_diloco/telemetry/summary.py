"""The summary of a journal's older lines: all that a report needs from them, in bounded space.

The writer of a journal folds old segments into ``NAME.summary`` and removes them. A reader folds in
further lines in the same way, so neither disk nor memory grows with the steps and rounds of a run.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import batched, chain
from pathlib import Path
from typing import Any, Final, Self, TextIO, get_args

import msgspec

from decoupled_diloco.files import fsync_path
from decoupled_diloco.telemetry.blocks import EvaluationBlock, RoundBlock, StepBlock, condensed
from decoupled_diloco.telemetry.records import (
    MAX_PROBLEMS,
    UNREADABLE,
    Line,
    Mark,
    Step,
    numbered,
    parse_lines,
)
from decoupled_diloco.telemetry.segments import segments_of
from decoupled_diloco.telemetry.stepping import (
    Interval,
    bridge_gaps,
    length,
    stepping_intervals,
    union,
)
from decoupled_diloco.telemetry.waits import Waits, WaitTime

FORMAT: Final = 1
BATCH_LINES: Final = 512
"""Lines that `Summary.add` takes at once. Their median step decides what is a gap."""

MAX_GAPS: Final = 1000
"""A summary keeps at least this many of the longest gaps between a learner's steps."""

MAX_MARKS: Final = 100
"""A summary keeps this many of the newest marks of each kind and reason."""

_ALWAYS_KEPT: Final = frozenset({"start", "restart", "exit", "fault"})
"""Marks that a report counts or needs for the lineage. They come only with faults."""

_RARE_PARTS: Final = ("named_data", "departed")
"""Parts that only some accounts have. A report needs the last one of each term."""


@dataclass(slots=True, kw_only=True)
class Summary:
    """The first lines of one journal.

    Attributes:
        end: offset of the end of the last segment that it covers.
        num_starts: ``start`` records.
        steps: the inner steps.
        last_step: the newest of them.
        overheads: steps by their overhead in seconds, rounded to three digits.
        stepping: the time in inner steps, and in gaps that were too short to keep.
        bridged_s: the length of those gaps.
        applied: by term, the lowest and the highest global step that the learner applied.
        rounds: the committed rounds.
        fragments: the fragments that they merged.
        evaluations: the evaluations.
        marks: other records, except waits; see `MAX_MARKS`.
        num_omitted: marks that were not kept, by kind.
        waits: the waits that ended, by reason.
        open_waits: see `Waits.open_marks`.
        problems: see `Records`.
        num_unreadable: see `Records`.
    """

    end: int = 0
    num_starts: int = 0
    steps: list[StepBlock] = field(default_factory=list)
    last_step: Step | None = None
    overheads: Counter[float] = field(default_factory=Counter)
    stepping: list[Interval] = field(default_factory=list)
    bridged_s: float = 0.0
    applied: dict[int, tuple[int, int]] = field(default_factory=dict)
    rounds: list[RoundBlock] = field(default_factory=list)
    fragments: list[int] = field(default_factory=list)
    evaluations: list[EvaluationBlock] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    num_omitted: Counter[str] = field(default_factory=Counter)
    waits: dict[str, WaitTime] = field(default_factory=dict)
    open_waits: list[Mark] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    num_unreadable: int = 0

    def add(self, lines: Iterable[Line]) -> None:
        """Folds in the next lines of the journal; about `BATCH_LINES` of them."""
        records = parse_lines(lines, "", self.num_starts)
        if records.steps:
            self._add_steps(records.steps)
        if records.marks:
            self._add_marks(records.marks)
        self.rounds = condensed([*self.rounds, *map(RoundBlock.of, records.rounds)])
        self.fragments = sorted({*self.fragments, *(x.fragment for x in records.rounds)})
        evaluations = map(EvaluationBlock.of, records.evaluations)
        self.evaluations = condensed([*self.evaluations, *evaluations])
        self.problems = [*self.problems, *records.problems][:MAX_PROBLEMS]
        self.num_unreadable += records.num_unreadable

    def _add_steps(self, steps: list[Step]) -> None:
        self.steps = condensed([*self.steps, *map(StepBlock.of, steps)])
        self.overheads.update(float(f"{step.overhead_s:.3g}") for step in steps)
        intervals = union([*self.stepping, *stepping_intervals(steps, self.last_step)])
        self.stepping = (
            bridge_gaps(intervals, MAX_GAPS) if len(intervals) > 2 * MAX_GAPS else intervals
        )
        self.bridged_s += length(self.stepping) - length(intervals)
        self.last_step = replace(steps[-1], applied=())
        for version in (x for step in steps for x in step.applied if x.global_step > 0):
            step = version.global_step
            lowest, highest = self.applied.get(version.term, (step, step))
            self.applied[version.term] = (min(lowest, step), max(highest, step))

    def _add_marks(self, marks: list[Mark]) -> None:
        self.num_starts += sum(mark.kind == "start" for mark in marks)
        waits = Waits(self.waits)
        waits.add([*self.open_waits, *marks])
        self.waits = waits.totals
        self.open_waits = waits.open_marks()
        seen: Counter[tuple[str, str]] = Counter()
        kept = []
        candidates = [*self.marks, *(x for x in marks if x.kind != "wait")]
        last = {
            (part, str(x.values.get("term"))): x
            for x in candidates
            for part in _RARE_PARTS
            if part in x.values
        }
        needed = set(map(id, last.values()))
        for mark in reversed(candidates):
            seen[key := (mark.kind, str(mark.values.get("reason")))] += 1
            if mark.kind in _ALWAYS_KEPT or id(mark) in needed or seen[key] <= MAX_MARKS:
                kept.append(mark)
            else:
                self.num_omitted[mark.kind] += 1
        self.marks = kept[::-1]

    def to_json(self) -> str:
        """Returns the content of the summary's file."""
        return json.dumps({"format": FORMAT, **msgspec.to_builtins(self)})

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Reads a summary's file. Raises ValueError, or what a misplaced value causes."""
        values = json.loads(text)
        if values.pop("format") != FORMAT:
            raise ValueError("it has an unknown format")
        return msgspec.convert(values, cls, str_keys=True, dec_hook=read_counter)


def read_counter(kind: type, value: object) -> Counter[Any]:
    """Reads a `Counter`, the only type in a summary that msgspec does not know."""
    [key] = get_args(kind)
    return Counter(msgspec.convert(value, dict[key, int], str_keys=True))  # type: ignore[valid-type]


def summary_path(journal: Path) -> Path:
    """Returns the file of a journal's summary."""
    return journal.with_name(f"{journal.name}.summary")


def fold_old_segments(journal: Path) -> Iterator[None]:
    """Replaces all segments but the newest by the summary. Yields after each batch of lines.

    It may be abandoned at any point: a segment is removed only once the summary covers it.

    Raises:
        OSError: a file cannot be read, written or removed.
    """
    summary = _load(journal)
    for end, path in segments_of(journal)[:-1]:
        if end > summary.end:
            with _open(path) as file:
                for batch in batched(numbered(path.name, file), BATCH_LINES, strict=False):
                    summary.add(batch)
                    yield
            summary.end = end
            _save(summary, journal)
        path.unlink()


@contextmanager
def open_journal(journal: Path) -> Iterator[tuple[Summary, Iterator[Line]]]:
    """Yields a journal's summary and the lines after it, even while it grows. Raises OSError."""
    while True:
        with ExitStack() as stack:
            segments = segments_of(journal)
            summary = _load(journal)
            files = {}
            for path in (*(x.path for x in segments if x.end > summary.end), journal):
                with suppress(FileNotFoundError):
                    files[path.name] = stack.enter_context(_open(path))
            if segments_of(journal) == segments:  # No rotation came between.
                yield summary, chain.from_iterable(map(numbered, files, files.values()))
                return


def _save(summary: Summary, journal: Path) -> None:
    # The name is fixed, so that a process that exits here leaves at most one such file.
    temporary = journal.with_name(f".{journal.name}.summary.tmp")
    temporary.write_text(summary.to_json(), encoding="utf-8")
    fsync_path(temporary)
    temporary.replace(summary_path(journal))


def _open(path: Path) -> TextIO:
    return path.open(encoding="utf-8", errors="replace", newline="\n")


def _load(journal: Path) -> Summary:
    path = summary_path(journal)
    try:
        return Summary.from_json(path.read_text(encoding="utf-8"))
    except FileNotFoundError:
        return Summary()
    except UNREADABLE:
        problem = f"{path.name} cannot be read, so the figures omit the beginning of the run"
        return Summary(problems=[problem], num_unreadable=1)
