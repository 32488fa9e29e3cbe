"""Reads the metrics of a run: one journal per process."""

import io
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import batched, chain
from pathlib import Path
from typing import Final

import msgspec

from decoupled_diloco.files import storage_errors
from decoupled_diloco.telemetry.blocks import RoundBlock, StepBlock
from decoupled_diloco.telemetry.records import (
    MAX_PROBLEMS,
    Evaluation,
    Line,
    Mark,
    Records,
    Round,
    Step,
    numbered,
    parse_lines,
)
from decoupled_diloco.telemetry.segments import end_of, read_range, split_name
from decoupled_diloco.telemetry.summary import BATCH_LINES, Summary, open_journal
from decoupled_diloco.values.curves import Curve
from diloco_fleet.run_files import FLEET, is_synchronizer

_SUFFIX: Final = ".jsonl"
_TAIL_BYTES: Final = 4096
_SYNCHRONIZER_TAIL_BYTES: Final = 1 << 18
"""Holds the last round and the accounts after it, whose lines grow with the number of learners."""


@dataclass(frozen=True, kw_only=True)
class RunMetrics:
    """Everything that a run has written.

    Attributes:
        steps: inner steps of every learner after its summary, in the order of its file.
        rounds: committed rounds after the summaries, by term and then in the order of the file.
        evaluations: of all processes by time, with those that the summaries kept.
        marks: of every process (and of the supervisor, ``fleet``), in the order of its file, with
            those that its summary kept.
        problems: messages about unreadable lines and omitted warnings.
        summaries: the older lines of each journal; empty ones for a short run.
        timeline: see `Chronicle`; empty for journals, whose rounds have their times.
    """

    steps: Mapping[str, tuple[Step, ...]] = field(default_factory=dict)
    rounds: tuple[Round, ...] = ()
    evaluations: tuple[Evaluation, ...] = ()
    marks: Mapping[str, tuple[Mark, ...]] = field(default_factory=dict)
    problems: tuple[str, ...] = ()
    summaries: Mapping[str, Summary] = field(default_factory=dict)
    timeline: Curve = ()

    def marks_of(self, process: str, kind: str) -> tuple[Mark, ...]:
        """Returns the marks of one kind that a process left."""
        return tuple(mark for mark in self.marks.get(process, ()) if mark.kind == kind)

    def hub_marks(self, *kinds: str) -> list[Mark]:
        """Returns the marks of these kinds that any synchronizer left."""
        names = filter(is_synchronizer, self.marks)
        return [mark for name in names for mark in self.marks[name] if mark.kind in kinds]

    def accounts[T](self, part: str, kind: type[T]) -> list[T]:
        """Returns a part of the leaders' accounts: its last readable value in each term."""
        by_term = {}
        for mark in self.hub_marks("account"):
            with suppress(KeyError, msgspec.ValidationError):
                term = msgspec.convert(mark.values["term"], int)
                by_term[term] = msgspec.convert(mark.values[part], kind)
        return [by_term[term] for term in sorted(by_term)]

    def global_step_at(self, time: float) -> int:
        """Returns the global step that had been committed at a unix time."""
        committed = [entry.global_step for entry in self.round_blocks if entry.time <= time]
        return committed[-1] if committed else 0

    def summary_of(self, process: str) -> Summary:
        """Returns the summary of a process, which may be empty."""
        return self.summaries.get(process) or Summary()

    @property
    def learners(self) -> list[str]:
        """The sorted names of the processes that made inner steps."""
        return sorted({*self.steps, *(name for name, x in self.summaries.items() if x.steps)})

    @cached_property
    def step_blocks(self) -> dict[str, list[StepBlock]]:
        """The inner steps of the whole run, by learner."""
        return {
            name: [*self.summary_of(name).steps, *map(StepBlock.of, self.steps.get(name, ()))]
            for name in self.learners
        }

    @cached_property
    def round_blocks(self) -> list[RoundBlock]:
        """The committed rounds of the whole run, in the order of ``rounds``."""
        earlier = [block for summary in self.summaries.values() for block in summary.rounds]
        return sorted([*earlier, *map(RoundBlock.of, self.rounds)], key=lambda x: x.term)

    @property
    def term_totals(self) -> Iterable[RoundBlock]:
        """The last block of each term. Its bytes and sites are the totals of the whole term."""
        return {block.term: block for block in self.round_blocks}.values()


def read_metrics(folder: Path, max_lines: int | None = None) -> RunMetrics:
    """Reads every journal of a run, also while it is written.

    Synchronizers are read last, so every round that a learner has applied is in their journals.

    Args:
        folder: the folder of the journals.
        max_lines: about how many of the newest lines, of all journals together, become single
            records. Older ones go into the summaries. None keeps every line that is still on disk.

    Raises:
        DilocoError: STORAGE_FAILED when a file cannot be read.
    """
    processes = _processes(folder)
    share = max_lines and max_lines // max(len(processes), 1)
    ordered = sorted(processes, key=lambda name: (is_synchronizer(name), name))
    return _combine({x: _read(folder / f"{x}{_SUFFIX}", x, share) for x in ordered})


def read_journal(path: Path, max_lines: int) -> RunMetrics:
    """Like `read_metrics` for a single journal, whose process gets the name of the file."""
    return _combine({path.name: _read(path, path.name, max_lines)})


def _read(path: Path, process: str, max_lines: int | None) -> tuple[Summary, Records]:
    """Parses at least the last ``max_lines`` lines, and folds the others into the summary."""
    with storage_errors(path, "reading"), open_journal(path) as (summary, lines):
        kept: deque[tuple[Line, ...]] = deque()
        for batch in batched(lines, BATCH_LINES, strict=False):
            kept.append(batch)
            if max_lines is not None and len(kept) > max_lines // BATCH_LINES + 2:
                summary.add(kept.popleft())
        return summary, parse_lines(chain.from_iterable(kept), process, summary.num_starts)


def parse_metrics(texts: Mapping[str, str]) -> RunMetrics:
    """Parses journals.

    Args:
        texts: content of each file, by the name of the process that wrote it.
    """
    journals = {}
    for process, text in texts.items():
        lines = numbered(f"{process}{_SUFFIX}", io.StringIO(text))
        journals[process] = (Summary(), parse_lines(lines, process))
    return _combine(journals)


def last_step(path: Path) -> Step | None:
    """Returns the newest inner step in a learner's metrics file; None without any near its end."""
    steps = parse_metrics({path.stem: _tail(path)}).steps.get(path.stem)
    return steps[-1] if steps else None


def last_round(folder: Path) -> Round | None:
    """Returns the newest committed round of the highest term in the metrics of a run.

    None without any near the end of the synchronizers' files.
    """
    rounds = synchronizer_tails(folder).rounds
    return rounds[-1] if rounds else None


def synchronizer_tails(folder: Path) -> RunMetrics:
    """Reads only the last lines of the synchronizers' journals."""
    paths = {x: folder / f"{x}{_SUFFIX}" for x in _processes(folder) if is_synchronizer(x)}
    return parse_metrics({x: _tail(path, _SYNCHRONIZER_TAIL_BYTES) for x, path in paths.items()})


def last_outcome(folder: Path) -> str | None:
    """Returns the outcome of the latest session; None if it is running or was killed."""
    marks = parse_metrics({FLEET: _tail(folder / f"{FLEET}{_SUFFIX}")}).marks[FLEET]
    sessions = [mark for mark in marks if mark.kind in {"start", "end"}]
    if not sessions or sessions[-1].kind == "start":
        return None
    return str(sessions[-1].values.get("outcome"))


def _processes(folder: Path) -> set[str]:
    names = (split_name(path.name)[0] for path in folder.glob(f"*{_SUFFIX}*"))
    return {name.removesuffix(_SUFFIX) for name in names if name.endswith(_SUFFIX)}


def _tail(path: Path, num_bytes: int = _TAIL_BYTES) -> str:
    """The last whole lines of a journal; empty where it cannot be read."""
    end = end_of(path)
    text = read_range(path, end - num_bytes, end).decode("utf-8", errors="replace")
    return text.partition("\n")[2] if end > num_bytes else text


def _combine(journals: Mapping[str, tuple[Summary, Records]]) -> RunMetrics:
    rounds = [entry for _, records in journals.values() for entry in records.rounds]
    evaluations: list[Evaluation] = []
    for summary, records in journals.values():
        for block in summary.evaluations:
            evaluations += [block.first, block.last] if block.count > 1 else [block.first]
        evaluations += records.evaluations
    return RunMetrics(
        steps={name: tuple(x.steps) for name, (_, x) in journals.items() if x.steps},
        rounds=tuple(sorted(rounds, key=lambda entry: entry.term)),
        evaluations=tuple(sorted(evaluations, key=lambda entry: entry.time)),
        marks={
            name: (*summary.marks, *summary.open_waits, *records.marks)
            for name, (summary, records) in journals.items()
        },
        problems=tuple(x for name, both in journals.items() for x in _problems(name, *both)),
        summaries={name: summary for name, (summary, _) in journals.items()},
    )


def _problems(process: str, summary: Summary, records: Records) -> list[str]:
    shown = [*summary.problems, *records.problems][:MAX_PROBLEMS]
    if num_more := summary.num_unreadable + records.num_unreadable - len(shown):
        shown.append(f"{process}{_SUFFIX}: {num_more} more such lines")
    if num_omitted := summary.num_omitted["warning"]:
        shown.append(f"{process}: {num_omitted} earlier warnings with these reasons are not listed")
    return shown
