"""What each site's link has carried during a run."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

from decoupled_diloco.telemetry.records import SiteTotals
from diloco_fleet.report.records import RunMetrics


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteFigures:
    """One site over all terms.

    Attributes:
        name: its name.
        learners: the learners that have named it.
        sums: sums that its relays sent in place of pushes.
        bytes_up: bytes of the accepted pushes and sums that came from there.
        bytes_down: bytes of the updates that went there.
    """

    name: str
    learners: tuple[str, ...]
    sums: int
    bytes_up: int
    bytes_down: int


def site_figures(metrics: RunMetrics) -> tuple[SiteFigures, ...]:
    """Returns the sites in the order of their names."""
    learners: defaultdict[str, set[str]] = defaultdict(set)
    for mark in metrics.hub_marks("site"):
        if isinstance(ids := mark.values.get("learners"), list):
            learners[str(mark.values.get("site"))].update(map(str, ids))
    terms: defaultdict[str, list[SiteTotals]] = defaultdict(list)
    for last in metrics.term_totals:
        for name, totals in last.sites.items():
            terms[name].append(totals)
    return tuple(
        SiteFigures(
            name=name,
            learners=tuple(sorted(learners[name])),
            sums=sum(x.num_sums for x in own),
            bytes_up=sum(x.bytes_up for x in own),
            bytes_down=sum(x.bytes_down for x in own),
        )
        for name, own in sorted(terms.items())
    )
