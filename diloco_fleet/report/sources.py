"""Each data source's share and epochs, according to the leader's journal."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceFigures:
    """The account of one source.

    Attributes:
        name: empty for the default source.
        merged: samples that are merged, skipped by a restore or set aside; with fixed shards,
            all that were trained.
        share: their share of those of all sources.
        epochs: their number in epochs; None for endless data.
        returned: samples that were given back.
    """

    name: str
    merged: int
    share: float
    epochs: float | None
    returned: int


def compute_source_figures(metrics: RunMetrics) -> tuple[SourceFigures, ...]:
    """Returns the last readable figures of the highest term; empty without named sources."""
    by_term: dict[int, tuple[SourceFigures, ...]] = {}
    for process in filter(is_synchronizer, metrics.marks):
        for mark in metrics.marks_of(process, "account"):
            with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError):
                by_term[int(mark.values["term"])] = _read(dict(mark.values["sources"]))
    return by_term[max(by_term)] if by_term else ()


def _read(rows: Mapping[str, Sequence[int]]) -> tuple[SourceFigures, ...]:
    total = sum(merged for _, merged, _ in rows.values())
    return tuple(
        SourceFigures(
            name=str(name),
            merged=int(merged),
            share=merged / max(total, 1),
            epochs=merged / length if length else None,
            returned=int(returned),
        )
        for name, (length, merged, returned) in rows.items()
    )
