"""Measures how the leader judges one site that differs from its peers, and what that site costs."""

import copy
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from benchmarks.harness.lockstep_fleet import LockstepFleet
from benchmarks.harness.sites import HEALTHY, SICK, WRONG, Site
from benchmarks.quality.report import table_of

SYNCS_BEFORE = 30
SYNCS_AFTER = 20
STEPS_TO_NAME = 120
_EARLY_SYNCS: Final = 10
_SITE: Final = "learner-0"
_HELD_OUT_TOKENS: Final = 16_384


class Trial(NamedTuple):
    """The fate of one site. Steps are its peers' since the change; 0 if the event never came.

    Attributes:
        named_at: the step that ends the sync of the first warning about it.
        excluded_at: the same for its first quarantine.
        named_from_start: like ``named_at``, in a short run in which it differs from step 0.
        num_blamed: its peers that were named or quarantined.
        excess: the final held-out loss over that of a run without the site, minus 1.
        unguarded_excess: the same if no learner is ever quarantined.
    """

    site: str
    named_at: int
    excluded_at: int
    named_from_start: int
    num_blamed: int
    excess: float
    unguarded_excess: float

    @property
    def holds(self) -> bool:
        """Whether it meets the requirements."""
        if self.site in HEALTHY:
            return not (self.excluded_at or self.num_blamed)
        is_in_time = all(0 < x <= STEPS_TO_NAME for x in (self.named_at, self.named_from_start))
        return (is_in_time or self.site not in WRONG) and not self.num_blamed


def _follow(
    fleet: LockstepFleet, site: Site, num_syncs: int, *, is_guarded: bool = True
) -> tuple[LockstepFleet, int, int]:
    """Trains a fork with that site. Returns it, ``named_at`` and ``excluded_at``."""
    fork = fleet.fork(is_guarded=is_guarded)
    named_at = 0
    excluded_at = 0
    fork.members[_SITE].site = copy.deepcopy(site)
    for _ in range(num_syncs):
        fork.run_rounds(len(fork.states))
        step = fork.local_step - fleet.local_step
        named_at = named_at or step * (_SITE in fork.named)
        excluded_at = excluded_at or step * (_SITE in fork.quarantined)
    return fork, named_at, excluded_at


def try_sites(untrained: LockstepFleet) -> Iterator[Trial]:
    """Tries every site on forks of one fleet."""
    fleet = untrained.fork()
    fleet.run_rounds(SYNCS_BEFORE * len(fleet.states))
    without = fleet.fork()
    without.remove(_SITE)
    without.run_rounds(SYNCS_AFTER * len(fleet.states))
    best = without.held_out_loss(_HELD_OUT_TOKENS)
    for name, site in (HEALTHY | SICK).items():
        early, named_from_start, excluded_from_start = _follow(untrained, site, _EARLY_SYNCS)
        fork, named_at, excluded_at = _follow(fleet, site, SYNCS_AFTER)
        plain = _follow(fleet, site, SYNCS_AFTER, is_guarded=False)[0] if excluded_at else fork
        blamed = (fork.named | early.named | fork.quarantined | early.quarantined) - {_SITE}
        if name in HEALTHY:
            excluded_at = excluded_at or excluded_from_start
        excesses = (x.held_out_loss(_HELD_OUT_TOKENS) / best - 1 for x in (fork, plain))
        yield Trial(name, named_at, excluded_at, named_from_start, len(blamed), *excesses)


def _line(site: str, trials: Sequence[Trial]) -> dict[str, str]:
    def steps(name: str) -> str:
        return " ".join(str(getattr(x, name) or "-") for x in trials)

    def percent(name: str) -> str:
        return " ".join(f"{100 * getattr(x, name):+.1f}" for x in trials)

    return {
        "one site of four has": site,
        "kind": "healthy" if site in HEALTHY else "sick",
        "named": steps("named_at"),
        "excluded": steps("excluded_at"),
        "named, from the start": steps("named_from_start"),
        "peers blamed": " ".join(str(x.num_blamed) for x in trials),
        "excess, %": percent("excess"),
        "excess, no remedy": percent("unguarded_excess"),
        "verdict": "holds" if all(x.holds for x in trials) else "FAILS",
    }


def site_report(trials: Iterable[Trial]) -> str:
    """Returns a table with one line per site."""
    lines = defaultdict(list)
    for trial in trials:
        lines[trial.site].append(trial)
    return (
        f"One site changes after {SYNCS_BEFORE} syncs, under the fast recipe. "
        "One figure per seed.\n"
        "Named, excluded: inner steps from the change to its first warning or quarantine, "
        "rounded up to whole syncs.\n"
        f"From the start: in a run of {_EARLY_SYNCS} syncs in which it differs from step 0.\n"
        f"Excess: the loss on the peers' data {SYNCS_AFTER} syncs later, above a run without it.\n"
        "Checked: no healthy site is excluded, no peer is blamed, and wrong labels or gradients "
        f"are named within {STEPS_TO_NAME} steps, also from the start.\n\n"
    ) + table_of([_line(*x) for x in lines.items()])
