"""The verdicts of `make bench-island`, and its fleet at a small size."""

from __future__ import annotations

import json
import statistics
from pathlib import Path

import pytest

from benchmarks.harness.output import FOLDERS
from benchmarks.speed.island import (
    LABELS,
    OURS,
    RANKS,
    TORCHFT,
    busiest,
    measure,
    report,
    zero_report,
)
from diloco_fleet.planning.ranks import ALONE, EXCHANGE


@pytest.mark.parametrize(("key", "bound"), [("memory", 0.35), ("cpu", 0.75), ("step", 0.5)])
def test_one_busy_rank_misses_its_goal(key, bound):
    single, share = dict.fromkeys(LABELS, 4.0), dict.fromkeys(LABELS, 1.0)
    busy = share | {key: 4.1 * bound}
    _, goals = report(
        {
            OURS: {1: [[single]], RANKS: [[share, share, busy, share]]},
            TORCHFT: {1: [[single]], RANKS: [[single] * RANKS]},
        }
    )
    assert [max(x.values) > x.bound for x in goals] == [x == key for x in LABELS]


@pytest.mark.parametrize(("memory", "is_missed"), [(1.5, False), (1.7, True)])
def test_zero_3_has_a_goal_for_the_busiest_ranks_memory(memory, is_missed):
    _, (goal,) = zero_report(
        {1: [[{"memory": 4.0}]], RANKS: [[{"memory": 1.0}, {"memory": memory}]]}
    )
    assert (max(goal.values) > goal.bound) == is_missed


def test_the_planner_has_the_published_costs():
    seen = json.loads((FOLDERS["bench"] / "island.json").read_text())[OURS]
    for key, alone, exchange in zip(("memory", "cpu"), ALONE, EXCHANGE, strict=True):
        one, many = (statistics.median(busiest(seen[str(x)], key)) for x in (1, RANKS))
        assert (alone, (alone + exchange) / RANKS) == pytest.approx((one, many), rel=0.05)


@pytest.mark.release
def test_every_rank_of_a_small_island_measures_itself():
    ranks = measure(OURS, 2, 5, Path())
    assert len(ranks) == 2
    assert all(x["memory"] > 0 and x["cpu"] > x["step"] > 0 for x in ranks)
