"""Simulated fleets with shards survive every fault of a shard, at every point of a commit."""

import pytest

from decoupled_diloco.recipes import FAST, RECIPES
from decoupled_diloco.values import versions
from synchronizer_server.shards.group import Group
from tests.simulation.harness.run import run_seed
from tests.simulation.harness.shard_faults import (
    COMMIT_POINTS,
    SEED_POINTS,
    ShardFault,
    without_standby,
)
from tests.simulation.shard_scenarios import (
    SHARD_SCENARIOS,
    check_ends_in_store_lost,
    hit_at,
    sharded_fleet,
)

RELEASE = pytest.mark.release
NUM_QUICK = 7
"""The scenarios that run, with one seed, outside a release."""


def check_seeds(seeds, **options):
    outcomes = [run_seed(seed, has_shards=True, **options) for seed in seeds]
    assert sum(x.num_rounds for x in outcomes) > 5 * len(seeds)
    return outcomes


@pytest.mark.release
@pytest.mark.parametrize("seeds", [range(7), *(range(x, x + 25) for x in range(4, 200, 25))])
def test_no_invariant_is_broken_by_drawn_faults(seeds):
    counts = [x.counts for x in check_seeds(seeds)]
    assert sum(n for x in counts for name, n in x.items() if "_shard_at_" in name) > len(seeds)


@pytest.mark.parametrize("has_relays", [False, pytest.param(True, marks=RELEASE)])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 16), marks=RELEASE)])
def test_matrices_that_lie_across_shards_are_flattened_whole_under_faults(seeds, has_relays):
    optimizer = RECIPES[FAST]["outer_optimizer"]
    outcomes = check_seeds(seeds, has_relays=has_relays, outer_optimizer=optimizer)
    assert sum(x.counts["matrices_flattened"] for x in outcomes) > len(seeds)


@pytest.mark.parametrize("seeds", [(), pytest.param(range(12), marks=RELEASE)])
def test_durability_standby_syncs_every_round_that_no_standby_has(seeds, monkeypatch):
    commit, outcomes = Group.commit, set()

    async def observed(group, *arguments, lacks_standby=False, **options):
        await commit(group, *arguments, lacks_standby=lacks_standby, **options)
        outcomes.add(("alone" if lacks_standby else "replicated", group._num_unsynced == 0))

    monkeypatch.setattr(Group, "commit", observed)
    with sharded_fleet(0, durability="standby") as fleet:
        _, standby = fleet.until_healthy()
        fleet.publish_rounds(9)
        standby.kill()
        fleet.publish_rounds(3)
    for seed in seeds:
        run_seed(seed, has_shards=True, durability="standby")
    assert outcomes == {("alone", True), ("replicated", True), ("replicated", False)}


@RELEASE
def test_a_forced_promotion_loses_only_the_rounds_of_the_lost_hub():
    assert sum(x.counts["promoted"] for x in check_seeds(range(10), is_hub_lost=True)) >= 5


@pytest.mark.parametrize(
    ("scenario", "seed"),
    [
        pytest.param(scenario, seed, marks=RELEASE if seed or number >= NUM_QUICK else ())
        for number, scenario in enumerate(SHARD_SCENARIOS)
        for seed in range(3)
    ],
)
def test_a_rare_sequence_of_faults_ends_as_it_should(scenario, seed):
    scenario(seed)
    assert versions.SLAB == 1 << 18, "the simulation restores the size of a slab"


def survive(fleet, point, fault, seconds):
    """Injects one fault. Learners keep their pace throughout, and the fleet recovers by itself."""
    hit_at(fleet, point, fault, seconds)
    steps = {x: x.num_steps for x in fleet.learners if x.is_training}
    fleet.wait(seconds)
    for learner, before in steps.items():
        assert learner.num_steps - before >= seconds // (1.11 * learner.step_s), (point, "waits")
    fleet.publish_rounds(1)
    fleet.until(fleet.is_healthy)


@RELEASE
@pytest.mark.parametrize(
    ("fault", "num_synchronizers"),
    [
        (fault, count)
        for fault in ShardFault
        for count in (1, 2)
        if count == 2 or fault not in {ShardFault.EMPTY_VOLUME, ShardFault.CUT_FROM_REPLICA}
    ],
)
def test_no_round_is_lost_to_one_fault_at_any_point_of_a_commit(fault, num_synchronizers):
    """Short and long faults take turns: a long one outlasts the timeout of a shard."""
    with sharded_fleet(0, num_synchronizers, merge="rda", retained_updates=1) as fleet:
        fleet.until_healthy()
        points = COMMIT_POINTS if num_synchronizers > 1 else without_standby(COMMIT_POINTS)
        for number, point in enumerate(points):
            survive(fleet, point, fault, (2.0, 0.4)[(number + num_synchronizers) % 2])
        assert not fleet.converge()


@RELEASE
@pytest.mark.parametrize("fault", [ShardFault.KILL, ShardFault.FILL_DISK, ShardFault.EMPTY_VOLUME])
@pytest.mark.parametrize("point", SEED_POINTS, ids="_".join)
def test_a_run_is_seeded_once_despite_a_fault_at_any_point(point, fault):
    with sharded_fleet(0) as fleet:
        survive(fleet, point, fault, 1.0)
        assert not fleet.converge()


@RELEASE
@pytest.mark.parametrize("point", without_standby(COMMIT_POINTS), ids="_".join)
def test_an_empty_volume_without_a_standby_is_store_lost(point):
    with sharded_fleet(0, 1, merge="rda", retained_updates=1) as fleet:
        fleet.until_healthy()
        hit_at(fleet, point, ShardFault.EMPTY_VOLUME, 0.2)
        check_ends_in_store_lost(fleet)
