"""Finds the rounds that survive to the end of a run, the lost rounds and the leader changes.

A term begins with a ``start`` record in its synchronizer's journal, which names the global step
from which the term resumes. Rounds that an earlier term committed beyond that step are not on the
final lineage, whenever they were written.
"""

import sys
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass

import msgspec

from decoupled_diloco.telemetry.blocks import RoundBlock
from decoupled_diloco.telemetry.records import Applied, Round, Step
from diloco_fleet.compat.journals import digests_conflict
from diloco_fleet.report.records import RunMetrics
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
class LeaderChange(Leadership):
    """A new term after a failover or a restart of the only synchronizer.

    Attributes:
        without_merging_s: from the last round before to the first round of this term, or from the
            start of the fleet where that lies between; None where this term merged nothing.
    """

    without_merging_s: float | None


def leaderships(metrics: RunMetrics) -> tuple[Leadership, ...]:
    """Returns the terms of a run in order."""
    found = []
    for process in filter(is_synchronizer, metrics.marks):
        for mark in metrics.marks_of(process, "start"):
            with suppress(msgspec.ValidationError):  # a start that began no term
                values = {**mark.values, "time": mark.time, "synchronizer": process}
                found.append(msgspec.convert(values, Leadership))
    return tuple(sorted(found, key=lambda leadership: leadership.term))


def final_rounds(rounds: Iterable[Round], terms: Sequence[Leadership]) -> list[Round]:
    """Returns the rounds of the final lineage, by global step.

    Args:
        rounds: committed rounds, those of one term in the order in which they were written.
        terms: the terms of the run.
    """
    return [entry for entry, limit in _with_limits(rounds, terms) if entry.global_step <= limit]


def final_blocks(blocks: Iterable[RoundBlock], terms: Sequence[Leadership]) -> list[RoundBlock]:
    """Like `final_rounds`, for blocks of rounds."""
    return [x.until(limit) for x, limit in _with_limits(blocks, terms) if x.first_step <= limit]


def _with_limits[Rounds: (Round, RoundBlock)](
    rounds: Iterable[Rounds], terms: Sequence[Leadership]
) -> list[tuple[Rounds, int]]:
    """Returns the rounds in order, each with the highest global step that later ones leave."""
    ordered = sorted(rounds, key=lambda x: x.term)
    later = sorted(terms, key=lambda x: x.term)
    limits = []
    limit = sys.maxsize
    for entry in reversed(ordered):
        while later and later[-1].term > entry.term:
            limit = min(limit, later.pop().global_step)
        limits.append(limit)
        first_step = entry.first_step if isinstance(entry, RoundBlock) else entry.global_step
        limit = min(limit, first_step - 1)
    return list(zip(ordered, reversed(limits), strict=True))


def lost_rounds(
    rounds: Sequence[Round],
    terms: Sequence[Leadership],
    steps: Mapping[str, Sequence[Step]],
    head: int = 0,
) -> set[tuple[int, int]]:
    """Returns the rounds that a learner applied and that are not on the final lineage.

    A leader may die between persisting a round and writing its journal line. Such a round is not
    lost if a later round or term builds on it, because rounds are persisted in order and before any
    learner receives them.

    Args:
        rounds: committed rounds.
        terms: the terms of the run.
        steps: step records of every learner.
        head: a global step that the final lineage is known to reach.

    Returns:
        Pairs of term and global step.
    """
    final = {entry.global_step: entry for entry in final_rounds(rounds, terms)}
    head = max([head, *final, *(entry.global_step for entry in terms)])

    def is_lost(applied: Applied) -> bool:
        if applied.global_step > _last_surviving(applied.term, terms, head):
            return True
        if (record := final.get(applied.global_step)) is None:
            return False
        return record.term != applied.term or digests_conflict(record.digest, applied.digest)

    return {
        (applied.term, applied.global_step)
        for records in steps.values()
        for record in records
        for applied in record.applied
        if applied.global_step > 0 and is_lost(applied)
    }


def count_lost_rounds(metrics: RunMetrics) -> int:
    """Counts the `lost_rounds` of a whole run.

    A summary keeps no digests, so its rounds count only if a later term discarded them.
    """
    terms = leaderships(metrics)
    final = final_blocks(metrics.round_blocks, terms)
    head = max([0, *(x.global_step for x in final), *(x.global_step for x in terms)])
    applied: dict[int, tuple[int, ...]] = {}
    for summary in metrics.summaries.values():
        for term, ends in summary.applied.items():
            applied[term] = applied.get(term, ()) + ends
    discarded = {
        term: range(max(min(ends), _last_surviving(term, terms, head) + 1), max(ends) + 1)
        for term, ends in applied.items()
    }
    recent = lost_rounds(metrics.rounds, terms, metrics.steps, head)
    num_others = sum(step not in discarded.get(term, ()) for term, step in recent)
    return num_others + sum(map(len, discarded.values()))


def _last_surviving(term: int, terms: Sequence[Leadership], head: int) -> int:
    """The highest global step of a term that can be on the final lineage."""
    return min([head, *(entry.global_step for entry in terms if entry.term > term)])


def leader_changes(metrics: RunMetrics) -> tuple[LeaderChange, ...]:
    """Returns the terms after the first, and for how long each left the fleet without merges.

    The first term after a start of the fleet does not count, because no failover happened.
    """
    sessions = [mark.time for mark in metrics.marks_of(FLEET, "start")]
    blocks = metrics.round_blocks
    terms = leaderships(metrics)
    changes = []
    for index, entry in enumerate(terms):
        # A frozen leader journals its last round when it wakes, after its successor has begun.
        before = [x.time for x in blocks if x.term < entry.term and x.time <= entry.time]
        after = [x.first_time for x in blocks if x.term == entry.term]
        # The newest lines of a journal may have a term's rounds without its beginning.
        previous = terms[index - 1].time if index else max(before, default=None)
        if previous is None or any(previous < time <= entry.time for time in sessions):
            continue
        since = max(
            [*before, *(time for time in sessions if time < entry.time)], default=entry.time
        )
        without_merging_s = max(min(after) - since, 0.0) if after else None
        changes.append(LeaderChange(**asdict(entry), without_merging_s=without_merging_s))
    return tuple(changes)
