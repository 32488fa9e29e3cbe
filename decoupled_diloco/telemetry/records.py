"""The records of a journal, and their parser.

A killed process may leave a torn last line, and the restarted process appends after it. A torn line
is tolerated at the end of a file and reported anywhere else.
"""

import json
import math
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, NamedTuple

import msgspec

MAX_PROBLEMS: Final = 5
"""Unreadable lines that are named for each journal. The others are only counted."""

UNREADABLE: Final = (
    msgspec.ValidationError, ValueError, TypeError, KeyError, AttributeError, RecursionError,
    OverflowError,
)  # fmt: skip
"""What a misplaced value in JSON can cause."""

Finite = Annotated[float, msgspec.Meta(ge=-sys.float_info.max, le=sys.float_info.max)]
"""A number whose line counts as unreadable if it is NaN or infinite."""


class Line(NamedTuple):
    """A line of a file, numbered from 1. Its text ends with a newline unless it is the last."""

    file_name: str
    number: int
    text: str


class Applied(NamedTuple):
    """A version that a learner wrote into its model. A step's line has it as a list.

    Attributes:
        fragment: the fragment.
        term: term of the version.
        global_step: global step of the version; 0 for the seed.
        digest: digest of the published copy, hex.
    """

    fragment: int
    term: int
    global_step: int
    digest: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One inner step of a learner.

    Attributes:
        time: unix time at its end.
        global_step: last global step that the learner had applied.
        loss: training loss, nats per token; NaN where the user's loop reports none.
        num_tokens: tokens of the step.
        step_s: the whole iteration of the loop, seconds.
        overhead_s: of it, time inside ``learner.step``.
        process_run: number of ``start`` records before this step, so it changes at a restart.
        applied: versions that were new in the model at its end.
        learning_rate: of the inner optimizer; None if it is unknown.
    """

    time: Finite
    global_step: int
    loss: float
    num_tokens: int
    step_s: Finite
    overhead_s: Finite
    process_run: int
    applied: tuple[Applied, ...] = ()
    learning_rate: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundData:
    """The data-lease counters in a round's journal line.

    Attributes:
        length: samples of one pass; 0 for data without an end.
        issued: samples that were ever leased, each once per pass.
        merged: of these, samples merged into the model, skipped by a restore or set aside.
        leased: of these, samples on lease and not merged.
        free: of these, samples that wait for a new holder.
        returned: samples that were ever given back.
        ranges: (epoch, start, stop) of the samples that this round finished merging.
        unaccounted_before: in a summary of several rounds, the most `unaccounted` of the others.
        set_aside: like ``ranges``, for the samples that were given up because scripts fail on them.
    """

    length: int
    issued: int
    merged: int
    leased: int
    free: int
    returned: int
    ranges: tuple[tuple[int, int, int], ...]
    unaccounted_before: int = 0
    set_aside: tuple[tuple[int, int, int], ...] = ()

    @property
    def unaccounted(self) -> int:
        """Samples that were leased and are neither merged nor open. Anything but 0 is a fault."""
        return max(
            abs(self.issued - self.merged - self.leased - self.free), self.unaccounted_before
        )


class SiteTotals(NamedTuple):
    """What a site's link has carried since the term began. A round's line has it as a list."""

    num_sums: int
    bytes_up: int
    bytes_down: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One committed round.

    Attributes:
        time: unix time of the commit.
        global_step: its global step.
        fragment: its fragment.
        contributors: learners whose push was merged.
        live: learners that were live.
        tokens: tokens of the contributions, for this fragment.
        measured_h: inner steps since the last merge of the fragment, mean over contributors.
        bytes_up: bytes of outer gradients, all since the term began.
        bytes_down: bytes of updates, all since the term began.
        run_tokens: the tokens that counted towards ``total_tokens`` then; 0 if not recorded.
        term: term in which it was committed; 0 if not recorded.
        digest: hex digest of the resulting published copy; empty if not recorded.
        synchronizer: name of the process that committed it.
        data: leased data; None where shards are fixed.
        sites: the totals of each site, by its name.
    """

    time: Finite
    global_step: int
    fragment: int
    contributors: tuple[str, ...]
    live: tuple[str, ...]
    tokens: int
    measured_h: Finite | None = None
    bytes_up: int
    bytes_down: int
    run_tokens: int = 0
    term: int = 0
    digest: str = ""
    synchronizer: str = "synchronizer"
    data: RoundData | None = None
    sites: Mapping[str, SiteTotals] = field(default_factory=dict, hash=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Evaluation:
    """One evaluation on held-out data, of the published copy or of a learner's own model.

    Attributes:
        time: unix time.
        global_step: global step of the evaluated copy.
        loss: nats per token.
        accuracy: share of the images classified correctly; None for text.
    """

    time: Finite
    global_step: int
    loss: float
    accuracy: Finite | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
    """A journal event other than a step, a round or an evaluation.

    Attributes:
        kind: name of the event, such as ``start``, ``restart`` or ``gone``.
        time: unix time.
        values: the rest of the line.
    """

    kind: str
    time: Finite
    values: Mapping[str, Any]

    @property
    def count(self) -> int:
        """The events that it stands for, which are several only in a chronicle."""
        return int(self.values.get("count", 1))


@dataclass(slots=True, kw_only=True)
class Records:
    """The records of consecutive lines of one journal, each kind in the order of the lines.

    Attributes:
        problems: messages about the first `MAX_PROBLEMS` unreadable lines.
        num_unreadable: all unreadable lines.
    """

    steps: list[Step] = field(default_factory=list)
    rounds: list[Round] = field(default_factory=list)
    evaluations: list[Evaluation] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    num_unreadable: int = 0


def numbered(file_name: str, texts: Iterable[str]) -> Iterator[Line]:
    """Yields the lines of a file that are not empty."""
    return (Line(file_name, n, text) for n, text in enumerate(texts, 1) if not text.isspace())


def parse_lines(lines: Iterable[Line], process: str, process_run: int = 0) -> Records:
    """Parses lines of one journal.

    Args:
        lines: consecutive lines.
        process: name of the process that wrote them.
        process_run: number of ``start`` records before the first line.
    """
    records = Records()
    for line in lines:
        try:
            values = json.loads(line.text)
            kind = values["kind"]
            if kind == "step":
                records.steps.append(_step(values, process_run))
            elif kind == "round":
                records.rounds.append(msgspec.convert(values | {"synchronizer": process}, Round))
            elif kind == "evaluation":
                records.evaluations.append(msgspec.convert(values, Evaluation))
            else:
                rest = {key: value for key, value in values.items() if key not in {"kind", "time"}}
                records.marks.append(msgspec.convert(values | {"values": rest}, Mark))
                process_run += kind == "start"
        except UNREADABLE:
            if line.text.endswith("\n"):
                records.num_unreadable += 1
                if len(records.problems) < MAX_PROBLEMS:
                    records.problems.append(f"{line.file_name} line {line.number} cannot be read")
    return records


def _step(values: dict[str, Any], process_run: int) -> Step:
    if values.get("loss") is None:
        values["loss"] = math.nan
    if not math.isfinite(values.get("learning_rate") or 0.0):
        del values["learning_rate"]
    return msgspec.convert(values | {"process_run": process_run}, Step)
