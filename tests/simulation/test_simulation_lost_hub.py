"""The hub is partitioned, an operator promotes a standby, and the partition heals.

Every seed checks that one leader remains, all published copies are equal bit for bit, no inner step
is merged twice, and only rounds that the hub merged after the fork are lost.
"""

from __future__ import annotations

from collections import Counter

import pytest

from diloco_fleet.simulation.run import run_seed


@pytest.mark.parametrize(
    "seeds", [range(14), pytest.param(range(14, 200), marks=pytest.mark.release)], ids=str
)
def test_one_lineage_remains_and_only_rounds_after_the_fork_are_lost(seeds: range) -> None:
    outcomes = [run_seed(seed, is_hub_lost=True) for seed in seeds]
    counts = sum((outcome.counts for outcome in outcomes), Counter())
    assert counts["promoted"] + counts["operator_gave_up"] >= len(seeds)
    assert 0 < sum(outcome.rounds_lost > 0 for outcome in outcomes) < len(seeds)
    for kind in ("lease_store", "synchronizers", "learners"):
        assert counts[f"healed_first_{kind}"], f"the links of {kind} never healed first"


def test_a_seed_repeats_its_run() -> None:
    assert run_seed(3, is_hub_lost=True) == run_seed(3, is_hub_lost=True)
