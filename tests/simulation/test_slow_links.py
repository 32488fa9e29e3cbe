"""All the work of a site with a slow link reaches the model, and the others keep their pace."""

import random

import pytest

from decoupled_diloco.settings import RunSettings
from tests.simulation.harness.convergence import run_until
from tests.simulation.harness.fleet import SimulatedFleet
from tests.simulation.harness.run import running
from tests.support.marked_fleet import (
    INTERVAL,
    MAX_STEPS,
    PLAIN_MEAN,
    Site,
    assert_no_step_is_merged_twice,
    marked_fleet,
)


def slow_down(fleet, names, bytes_per_s, *, is_up=True):
    for name in names:
        for hub in (*fleet.synchronizers, *fleet.shards):
            ends = (name, hub.name) if is_up else (hub.name, name)
            fleet.network.links[ends].bytes_per_s = bytes_per_s


@pytest.mark.release
@pytest.mark.parametrize(
    ("is_up", "transfer_s", "num_syncs"), [(True, 4, 8), (True, 15, 36), (False, 4, 24)]
)
def test_a_slow_link_loses_no_step_and_sets_no_pace(is_up, transfer_s, num_syncs):
    with marked_fleet(*(Site() for _ in range(5)), **INTERVAL, **PLAIN_MEAN) as fleet:
        fleet.run_to(2)
        slow_down(fleet, ["l4"], 4 * MAX_STEPS / transfer_s, is_up=is_up)
        fleet.run_to(6)
        began, num_steps = fleet.scheduler.now, len(fleet.steps)
        fleet.run_to(6 + num_syncs)
        assert fleet.marks()[:, :num_steps].all()
        assert 12 * num_syncs / (fleet.scheduler.now - began) >= 0.95
        assert_no_step_is_merged_twice(fleet)


@pytest.mark.release
@pytest.mark.parametrize("recipe", ["fast", "classic"])
@pytest.mark.parametrize("has_relay", [False, True])
@pytest.mark.parametrize("num_shards", [0, 2])
def test_early_pushes_pass_relays_shards_and_a_failover(num_shards, has_relay, recipe):
    sizes = {"num_learners": 9, "num_fragments": 6, "sync_interval": 6}
    settings = RunSettings.from_recipe(recipe, run_id="slow", codec_up="fp32", **sizes)
    sites = ["far", "far"] if has_relay else []
    fleet = SimulatedFleet(settings, 2, random.Random(0), num_shards, sites=sites)
    for learner in fleet.learners:
        learner.step_s, learner.is_hostile, learner.knows_shards = 1.0, False, True
    largest = max(x.num_elements for x in fleet.environment.layout.fragments)
    far = fleet.learners[:2]

    def run_rounds(count):
        goal = fleet.oracle.num_rounds_published + count
        assert run_until(fleet, 1.1 * count + 20, lambda: fleet.oracle.num_rounds_published >= goal)

    with running(fleet):
        run_rounds(12)
        slow_down(fleet, [x.name for x in (*far, *fleet.relays)], 4 * largest / 5)
        run_rounds(24)
        num_steps, num_sums = far[0].num_steps, fleet.counts["sums_of_relay/far"]
        fleet.leader().kill()
        fleet.scheduler.call_later(5, next(x for x in fleet.synchronizers if not x.is_alive).start)
        run_rounds(72)
        assert fleet.leader().engine.core.state.links.slow == {"l0", "l1"}
        merged = fleet.oracle.lineages.merged_steps(fleet.tip_of(fleet.leader()))
        for learner in far:
            own = [merged[learner.model.number, p] for p in range(6)]
            assert all(max(x) > num_steps for x in own)
            assert recipe == "classic" or all(x >= set(range(1, num_steps)) for x in own)
        if has_relay and recipe == "fast":
            assert fleet.counts["sums_of_relay/far"] > num_sums + 3
