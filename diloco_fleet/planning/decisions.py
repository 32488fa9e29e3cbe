"""Tables of the synchronizer's merge decisions, and the statistics derived from them."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from diloco_fleet.planning.timeline import Floats, Integers

ROUND_COLUMNS: Final = ("published_at", "num_live", "measured_h")
"""Columns of a round. The measured H is -1 for the first merge of a fragment."""

CONTRIBUTION_COLUMNS: Final = (
    "global_step", "base", "local_step", "num_steps", "num_tokens", "staleness",
)  # fmt: skip
"""Columns of a contribution. Its weight follows from its steps and tokens."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Merging:
    """The published rounds of a simulation.

    Attributes:
        num_rounds: number of published rounds.
        num_contributions: number of merged pushes.
        num_updates: updates sent, one to every live learner in every round.
        participation: contributors divided by live learners. A stalled learner counts as live.
        measured_h: mean inner steps between two merges of a fragment. None if no fragment was
            merged twice.
        longest_gap_s: longest time without a published round, seconds.
        contributors: histogram of the number of contributors per round.
        staleness: histogram of the global steps between the newest update that a learner had
            applied and the round that merged its contribution. The minimum is 1.
        dropped: number of learners that were pulled but not merged, by reason.
        digest: SHA-256 over all columns of all rounds and contributions.
    """

    num_rounds: int
    num_contributions: int
    num_updates: int
    participation: float
    measured_h: float | None
    longest_gap_s: float
    contributors: dict[int, int]
    staleness: dict[int, int]
    dropped: dict[str, int]
    digest: str


def tally(
    rounds: Floats, contributions: Iterable[Integers], dropped: Mapping[str, int], until_s: float
) -> Merging:
    """Summarizes the tables of rounds and contributions.

    Args:
        rounds: float64 [rounds, ROUND_COLUMNS], starting at global step 1.
        contributions: one int64 [n, CONTRIBUTION_COLUMNS] table per learner.
        dropped: see `Merging`. It is read only after ``contributions`` is exhausted.
        until_s: end of the simulated time.
    """
    digest = hashlib.sha256(rounds.tobytes())
    num_contributors = np.zeros(len(rounds), dtype=np.int64)
    staleness: Counter[int] = Counter()
    for table in contributions:
        digest.update(hashlib.sha256(table.ravel().data).digest())
        num_contributors[table[:, 0] - 1] += 1
        staleness.update(_histogram(table[:, -1]))
    published_at, num_live, measured_h = rounds.T
    measured_h = measured_h[measured_h >= 0]
    return Merging(
        num_rounds=len(rounds),
        num_contributions=int(num_contributors.sum()),
        num_updates=int(num_live.sum()),
        participation=float(num_contributors.sum() / max(num_live.sum(), 1)),
        measured_h=float(measured_h.mean()) if len(measured_h) else None,
        longest_gap_s=float(np.diff(published_at, prepend=0.0, append=until_s).max()),
        contributors=_histogram(num_contributors),
        staleness=dict(sorted(staleness.items())),
        dropped={reason: count for reason, count in sorted(dropped.items()) if count},
        digest=digest.hexdigest(),
    )


def _histogram(values: Integers) -> dict[int, int]:
    return {value: count for value, count in enumerate(np.bincount(values).tolist()) if count}
