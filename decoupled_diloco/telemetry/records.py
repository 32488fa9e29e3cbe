"""The records of a journal, and their parser.

A killed process may leave a torn last line, and the restarted process appends after it. A torn line
is tolerated at the end of a file and reported anywhere else.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

MAX_PROBLEMS: Final = 5
"""Unreadable lines that are named for each journal. The others are only counted."""


class Line(NamedTuple):
    """A line of a file, numbered from 1. Its text ends with a newline unless it is the last."""

    file_name: str
    number: int
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Applied:
    """A version that a learner wrote into its model.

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

    time: float
    global_step: int
    loss: float
    num_tokens: int
    step_s: float
    overhead_s: float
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

    time: float
    global_step: int
    fragment: int
    contributors: tuple[str, ...]
    live: tuple[str, ...]
    tokens: int
    measured_h: float | None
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
    """One evaluation of the published copy on held-out data.

    Attributes:
        time: unix time.
        global_step: global step of the evaluated copy.
        loss: nats per token.
        accuracy: share of the images classified correctly; None for text.
    """

    time: float
    global_step: int
    loss: float
    accuracy: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
    """A journal event other than a step, a round or an evaluation.

    Attributes:
        kind: name of the event, such as ``start``, ``restart`` or ``gone``.
        time: unix time.
        values: the rest of the line.
    """

    kind: str
    time: float
    values: Mapping[str, Any]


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
                records.rounds.append(_round(values, process))
            elif kind == "evaluation":
                records.evaluations.append(_evaluation(values))
            else:
                rest = {key: value for key, value in values.items() if key not in {"kind", "time"}}
                records.marks.append(
                    Mark(kind=str(kind), time=_finite(values["time"]), values=rest)
                )
                process_run += kind == "start"
        except (ValueError, TypeError, KeyError, RecursionError, OverflowError):
            if line.text.endswith("\n"):
                records.num_unreadable += 1
                if len(records.problems) < MAX_PROBLEMS:
                    records.problems.append(f"{line.file_name} line {line.number} cannot be read")
    return records


def read_round_data(values: Mapping[str, Any]) -> RoundData:
    """Reads the part of a round's line that is about leased data.

    Raises:
        KeyError, TypeError, ValueError: if the values are malformed.
    """
    return RoundData(
        **{
            name: int(values[name])
            for name in ("length", "issued", "merged", "leased", "free", "returned")
        },
        unaccounted_before=int(values.get("unaccounted_before", 0)),
        ranges=_read_ranges(values["ranges"]),
        set_aside=_read_ranges(values.get("set_aside", ())),
    )


def read_sites(values: Mapping[str, Any]) -> dict[str, SiteTotals]:
    """Reads the sites of a round's line, if any. Raises TypeError or ValueError."""
    sites = dict(values.get("sites", {}))
    return {str(name): SiteTotals(*map(int, totals)) for name, totals in sites.items()}


def _read_ranges(rows: Iterable[Any]) -> tuple[tuple[int, int, int], ...]:
    return tuple((int(epoch), int(start), int(stop)) for epoch, start, stop in rows)


def _evaluation(values: dict[str, Any]) -> Evaluation:
    return Evaluation(
        time=_finite(values["time"]),
        global_step=int(values["global_step"]),
        loss=float(values["loss"]),
        accuracy=_finite(values["accuracy"]) if "accuracy" in values else None,
    )


def _step(values: dict[str, Any], process_run: int) -> Step:
    loss = values.get("loss")
    rate = values.get("learning_rate")
    return Step(
        time=_finite(values["time"]),
        global_step=int(values["global_step"]),
        loss=math.nan if loss is None else float(loss),
        num_tokens=int(values["num_tokens"]),
        step_s=_finite(values["step_s"]),
        overhead_s=_finite(values["overhead_s"]),
        process_run=process_run,
        applied=tuple(
            Applied(fragment=int(p), term=int(term), global_step=int(t), digest=str(digest))
            for p, term, t, digest in values.get("applied", ())
        ),
        learning_rate=float(rate) if rate is not None and math.isfinite(rate) else None,
    )


def _round(values: dict[str, Any], process: str) -> Round:
    measured_h = values.get("measured_h")
    return Round(
        time=_finite(values["time"]),
        global_step=int(values["global_step"]),
        fragment=int(values["fragment"]),
        contributors=tuple(str(name) for name in values["contributors"]),
        live=tuple(str(name) for name in values["live"]),
        tokens=int(values["tokens"]),
        run_tokens=int(values.get("run_tokens", 0)),
        measured_h=None if measured_h is None else _finite(measured_h),
        bytes_up=int(values["bytes_up"]),
        bytes_down=int(values["bytes_down"]),
        term=int(values.get("term", 0)),
        digest=str(values.get("digest", "")),
        synchronizer=process,
        data=read_round_data(values["data"]) if "data" in values else None,
        sites=read_sites(values),
    )


def _finite(value: float | str) -> float:
    number = float(value)
    if not math.isfinite(number):
        raise ValueError(value)
    return number
