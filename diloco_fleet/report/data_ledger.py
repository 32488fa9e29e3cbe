"""Accounts for leased data, using only the journal lines of committed rounds."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from decoupled_diloco.telemetry.records import RoundData


@dataclass(frozen=True, slots=True, kw_only=True)
class DataLedger:
    """Totals of the leased data of a run.

    Attributes:
        passes: passes over the data that were leased, with the fraction of the last; None for
            data without an end.
        leased: samples that were leased, each once per pass.
        merged: samples merged into the model.
        open: samples that were on lease, or waited for a new holder, at the last round.
        returned: samples given back because their learner died or left, or its work was
            discarded. At most these were trained more than once.
        twice: samples merged twice.
        skipped: samples that were leased and are neither merged nor open.
        unlisted: samples merged in rounds whose line was lost with its process.
        set_aside: (epoch, start, stop) of the samples that were given up because scripts fail on
            them. They do not count as merged.
    """

    passes: float | None
    leased: int
    merged: int
    open: int
    returned: int
    twice: int
    skipped: int
    unlisted: int
    set_aside: tuple[tuple[int, int, int], ...] = ()


def compute_ledger(rounds: Iterable[RoundData | None]) -> DataLedger | None:
    """Sums the rounds of the final lineage, given in order; None if no data was leased."""
    lines = [line for line in rounds if line is not None]
    if not lines:
        return None
    last = lines[-1]
    listed = [entry for line in lines for entry in line.ranges]
    set_aside = tuple(entry for line in lines for entry in line.set_aside)
    merged = last.merged - count_samples(set_aside)
    return DataLedger(
        passes=last.issued / last.length if last.length else None,
        leased=last.issued,
        merged=merged,
        open=last.leased + last.free,
        returned=last.returned,
        twice=_count_twice(listed),
        skipped=max(x.unaccounted for x in lines),
        unlisted=merged - count_samples(listed),
        set_aside=set_aside,
    )


def count_samples(ranges: Iterable[tuple[int, int, int]]) -> int:
    """Returns the number of samples in ranges of (epoch, start, stop)."""
    return sum(stop - start for _, start, stop in ranges)


def _count_twice(ranges: Sequence[tuple[int, int, int]]) -> int:
    """Counts the samples in more than one range, once per extra range."""
    by_epoch: dict[int, list[tuple[int, int]]] = defaultdict(list)
    for epoch, start, stop in ranges:
        by_epoch[epoch].append((start, stop))
    num_twice = 0
    for found in by_epoch.values():
        covered_to = 0
        for start, stop in sorted(found):
            num_twice += max(min(stop, covered_to) - start, 0)
            covered_to = max(covered_to, stop)
    return num_twice
