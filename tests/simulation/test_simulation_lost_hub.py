"""The hub is partitioned, an operator promotes a standby, and the partition heals.

Every seed checks that one leader remains, all published copies are equal bit for bit, no inner step
is merged twice, and only rounds that the hub merged after the fork are lost.
"""

import functools
from collections import Counter

import pytest

from tests.simulation.harness.run import SimulationOutcome, run_seed

ENDINGS = {"rounds lost", "no round lost"}


@functools.cache
def outcome_of(seed: int) -> SimulationOutcome:
    return run_seed(seed, is_hub_lost=True)


def check_seeds(seeds: range) -> set[str]:
    """Runs the seeds, and returns the cases that none of them has reached."""
    outcomes = [outcome_of(seed) for seed in seeds]
    counts = sum((outcome.counts for outcome in outcomes), Counter())
    assert counts["promoted"] + counts["operator_gave_up"] >= len(seeds)
    counts.update("rounds lost" if x.rounds_lost else "no round lost" for x in outcomes)
    orders = (f"healed_first_{kind}" for kind in ("lease_store", "synchronizers", "learners"))
    return {*ENDINGS, *orders} - set(counts)


@pytest.mark.release
def test_one_lineage_remains_and_only_rounds_after_the_fork_are_lost() -> None:
    """Stops once it has seen a run with lost rounds and one without."""
    for num_seeds in range(1, 15):
        if not (missing := check_seeds(range(num_seeds)) & ENDINGS):
            break
    assert not missing


@pytest.mark.release
@pytest.mark.parametrize("first", range(0, 200, 50))
def test_one_lineage_remains_in_many_seeds(first: int) -> None:
    assert not check_seeds(range(first, first + 50))


@pytest.mark.release
def test_a_seed_repeats_its_run() -> None:
    assert outcome_of(0) == run_seed(0, is_hub_lost=True)
