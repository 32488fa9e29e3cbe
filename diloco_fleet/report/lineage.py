"""Finds the rounds that survive to the end of a run, the lost rounds and the leader changes.

A term begins with a ``start`` record in its synchronizer's journal, which names the global step
from which the term resumes. Rounds that an earlier term committed beyond that step are not on the
final lineage, whenever they were written.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from decoupled_diloco.values.versions import DigestKind
from diloco_fleet.report.records import Applied, Round, RunMetrics, Step
from diloco_fleet.run_files import FLEET, is_synchronizer


@dataclass(frozen=True, slots=True, kw_only=True)
class Leadership:
    """The beginning of a term.

    Attributes:
        term: the term, from 1.
        time: unix time.
        synchronizer: name of the process that leads.
        global_step: the global step from which the term resumes.
    """

    term: int
    time: float
    synchronizer: str
    global_step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderChange:
    """A new term after a failover or a restart of the only synchronizer.

    Attributes:
        term: the new term.
        time: unix time at which it began.
        synchronizer: name of the process that leads.
        global_step: the global step from which the term resumes.
        without_merging_s: from the last round before to the first round of this term, or from the
            start of the fleet where that lies between; None where this term merged nothing.
    """

    term: int
    time: float
    synchronizer: str
    global_step: int
    without_merging_s: float | None


def leaderships(metrics: RunMetrics) -> tuple[Leadership, ...]:
    """Returns the terms of a run in order."""
    found = [
        Leadership(
            term=mark.values["term"],
            time=mark.time,
            synchronizer=process,
            global_step=mark.values["global_step"],
        )
        for process in metrics.marks
        if is_synchronizer(process)
        for mark in metrics.marks_of(process, "start")
        if _is_count(mark.values.get("term")) and _is_count(mark.values.get("global_step"))
    ]
    return tuple(sorted(found, key=lambda leadership: leadership.term))


def _is_count(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def final_rounds(rounds: Iterable[Round], terms: Sequence[Leadership]) -> list[Round]:
    """Returns the rounds of the final lineage, by global step.

    Args:
        rounds: committed rounds, those of one term in the order in which they were written.
        terms: the terms of the run.
    """
    limits: dict[int, int] = {entry.term: entry.global_step for entry in terms}
    kept: list[Round] = []
    for entry in sorted(rounds, key=lambda entry: entry.term):
        for term in [term for term in limits if term <= entry.term]:
            _cut(kept, limits.pop(term))
        _cut(kept, entry.global_step - 1)
        kept.append(entry)
    for limit in limits.values():
        _cut(kept, limit)
    return kept


def _cut(rounds: list[Round], limit: int) -> None:
    """Drops the rounds beyond a global step."""
    while rounds and rounds[-1].global_step > limit:
        rounds.pop()


def lost_rounds(
    rounds: Sequence[Round], terms: Sequence[Leadership], steps: Mapping[str, Sequence[Step]]
) -> set[tuple[int, int]]:
    """Returns the rounds that a learner applied and that are not on the final lineage.

    A leader may die between persisting a round and writing its journal line. Such a round is not
    lost if a later round or term builds on it, because rounds are persisted in order and before any
    learner receives them.

    Args:
        rounds: committed rounds.
        terms: the terms of the run.
        steps: step records of every learner.

    Returns:
        Pairs of term and global step.
    """
    final = {entry.global_step: entry for entry in final_rounds(rounds, terms)}
    head = max([*final, *(entry.global_step for entry in terms)], default=0)

    def is_lost(applied: Applied) -> bool:
        later = [entry.global_step for entry in terms if entry.term > applied.term]
        if applied.global_step > min([head, *later]):
            return True
        if (record := final.get(applied.global_step)) is None:
            return False
        # A learner of release 0.1.0 notes SHA-256 digests, whichever kind the leader notes.
        is_comparable = bool(record.digest) and _kind_of(record.digest) is _kind_of(applied.digest)
        return record.term != applied.term or (is_comparable and record.digest != applied.digest)

    return {
        (applied.term, applied.global_step)
        for records in steps.values()
        for record in records
        for applied in record.applied
        if applied.global_step > 0 and is_lost(applied)
    }


def _kind_of(digest: str) -> DigestKind:
    try:
        return DigestKind.of(bytes.fromhex(digest))
    except ValueError:  # a damaged line
        return DigestKind.SHA256


def leader_changes(metrics: RunMetrics) -> tuple[LeaderChange, ...]:
    """Returns the terms after the first, and for how long each left the fleet without merges.

    The first term after a start of the fleet does not count, because no failover happened.
    """
    sessions = [mark.time for mark in metrics.marks_of(FLEET, "start")]
    changes = []
    for previous, entry in pairwise(leaderships(metrics)):
        if any(previous.time < time <= entry.time for time in sessions):
            continue
        before = [x.time for x in metrics.rounds if x.term < entry.term]
        after = [x.time for x in metrics.rounds if x.term == entry.term]
        since = max(
            [*before, *(time for time in sessions if time < entry.time)], default=entry.time
        )
        changes.append(
            LeaderChange(
                term=entry.term,
                time=entry.time,
                synchronizer=entry.synchronizer,
                global_step=entry.global_step,
                without_merging_s=max(min(after) - since, 0.0) if after else None,
            )
        )
    return tuple(changes)
