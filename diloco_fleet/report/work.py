"""What became of each learner's work, according to the leader's account."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import accumulate, pairwise

from decoupled_diloco.values.work import Work
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import is_synchronizer


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkShares:
    """Trained tokens, and the shares of their fates, which add up to 1; see `Work`."""

    tokens: int
    merged: float
    overwritten: float
    discarded: float


def work_shares(metrics: RunMetrics) -> tuple[WorkShares | None, dict[str, WorkShares]]:
    """Returns the fleet's shares and each learner's, or none if the journal has no account."""
    account = {name: x for name, x in sorted(_newest_account(metrics).items()) if x.settled}
    if not account:
        return None, {}
    total = Work(*map(sum, zip(*account.values(), strict=True)))
    return _shares(total), {name: _shares(x) for name, x in account.items()}


def token_counts(metrics: RunMetrics, num_fragments: int) -> Work | None:
    """Returns the fleet's tokens, each fate as a mean over the fragments; None if unrecorded."""
    if not (account := _newest_account(metrics).values()):
        return None
    trained, *fates = map(sum, zip(*account, strict=True))
    # Rounding the running sums keeps the fates from adding up to more than was trained.
    bounds = [round(x / num_fragments) for x in accumulate(fates, initial=0)]
    return Work(trained, *(stop - start for start, stop in pairwise(bounds)))


def _newest_account(metrics: RunMetrics) -> dict[str, Work]:
    """Returns the last readable account of the highest term. It covers the whole run."""
    by_term: dict[int, dict[str, Work]] = {}
    for process in filter(is_synchronizer, metrics.marks):
        for mark in metrics.marks_of(process, "account"):
            try:
                rows = dict(mark.values["learners"]).items()
                by_term[int(mark.values["term"])] = {k: Work(*map(int, row)) for k, row in rows}
            except (KeyError, TypeError, ValueError, OverflowError):
                continue
    return by_term[max(by_term)] if by_term else {}


def _shares(work: Work) -> WorkShares:
    return WorkShares(
        tokens=work.trained,
        merged=work.merged / work.settled,
        overwritten=work.overwritten / work.settled,
        discarded=work.discarded / work.settled,
    )
