"""Accounts for leased data, using only the leaders' journals.

The line of each round lists the merged ranges of the default source. Named sources may be too many
for that, so the leader checks their ranges itself, and journals the sums with its account.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from decoupled_diloco.telemetry.records import RoundData
from decoupled_diloco.values.data_sources import BY_CONTENTS


@dataclass(frozen=True, slots=True, kw_only=True)
class DataLedger:
    """Totals of the leased data of a run, over all sources.

    Attributes:
        passes: passes over the data that were leased, with the fraction of the last; None for
            data without an end, and with named sources, which have their own epochs.
        leased: samples that were leased, each once per pass.
        merged: samples merged into the model.
        open: samples that were on lease, or waited for a new holder, at the last round.
        spare: the same in a run that has spent its budget. These were leased in advance, and
            nothing waits for them any longer.
        returned: samples given back because their learner died or left, or its work was
            discarded. At most these were trained more than once.
        twice: samples merged twice.
        skipped: samples that were leased and are neither merged, open nor spare.
        unlisted: samples merged in rounds whose line was lost with its process.
        set_aside: (epoch, start, stop) of the samples that were given up because scripts fail on
            them. They do not count as merged. Those of named sources do, and only the warning
            ``DATA_SET_ASIDE`` lists them.
    """

    passes: float | None
    leased: int
    merged: int
    open: int
    returned: int
    twice: int
    skipped: int
    unlisted: int
    spare: int = 0
    set_aside: tuple[tuple[int, int, int], ...] = ()


@dataclass(frozen=True, slots=True)
class NamedSums:
    """Samples of all named sources. Only ``twice`` begins anew in each term."""

    issued: int
    merged: int
    open: int
    returned: int
    twice: int


def compute_ledger(
    rounds: Iterable[RoundData | None], by_term: Sequence[NamedSums] = ()
) -> DataLedger | None:
    """Sums the rounds of the final lineage and the named sources; None if no data was leased.

    Both are given in order. A fault counts in whichever term it occurred.
    """
    lines = [line for line in rounds if line is not None]
    if not lines:
        return None
    last = lines[-1]
    named = by_term[-1] if by_term else NamedSums(0, 0, 0, 0, 0)
    listed = [entry for line in lines for entry in line.ranges]
    set_aside = tuple(entry for line in lines for entry in line.set_aside)
    merged = last.merged - count_samples(set_aside)
    skipped = max((abs(x.issued - (x.merged - x.twice) - x.open) for x in by_term), default=0)
    return DataLedger(
        passes=last.issued / last.length if last.length and not by_term else None,
        leased=last.issued + named.issued,
        merged=merged + named.merged,
        open=last.leased + last.free + named.open,
        returned=last.returned + named.returned,
        twice=_count_twice(listed) + sum(x.twice for x in by_term),
        skipped=max(x.unaccounted for x in lines) + skipped,
        unlisted=merged - count_samples(listed),
        set_aside=set_aside,
    )


def count_samples(ranges: Iterable[tuple[int, int, int]]) -> int:
    """Returns the number of samples in ranges of (epoch, start, stop)."""
    return sum(stop - start for _, start, stop in ranges)


def _count_twice(ranges: Iterable[tuple[int, int, int]]) -> int:
    """Counts the samples in more than one range, once per extra range."""
    num_twice = 0
    covered_to = Counter[int]()
    for epoch, start, stop in sorted(ranges):
        num_twice += max(min(stop, covered_to[epoch]) - start, 0)
        covered_to[epoch] = max(covered_to[epoch], stop)
    return num_twice


def is_stream(name: str, *, has_length: bool) -> bool:
    """Whether a source is a loader's stream, which is leased and counted in batches."""
    return name.startswith(BY_CONTENTS) and not has_length


def source_label(name: str, *, has_length: bool) -> str:
    """Names a source for people. A script's own loader has only the digest of its samples."""
    if not name.startswith(BY_CONTENTS):
        return name or "(unnamed)"
    digest = name.removeprefix(BY_CONTENTS)[:8]
    return f"dataset {digest}" if has_length else f"stream {digest} (batches)"
