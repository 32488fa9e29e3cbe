"""Steps that follow a push, or that miss their rounds, reach the model once."""

import random

import pytest

from synchronizer_server.core import events as ev
from tests.simulation.harness.faults import Profile
from tests.simulation.harness.run import profile_of, run_seed
from tests.support.marked_fleet import (
    INTERVAL,
    LEASES,
    PLAIN_MEAN,
    Site,
    assert_no_step_is_merged_twice,
    listed_as_merged,
    marked_fleet,
    samples_in_model,
    warnings_of,
)


@pytest.mark.integration
def test_site_that_is_three_times_slower_gets_nearly_all_its_work_into_the_model():
    with marked_fleet(Site(), Site(step_s=3), **INTERVAL, **PLAIN_MEAN, **LEASES) as fleet:
        fleet.run_to(6)
        state = fleet.engine.core.state
        for name, least in (("l0", 0.98), ("l1", 0.9)):
            work = state.account.of(name).work
            assert fleet.merged_share(name) > least
            assert work.merged_share == pytest.approx(fleet.merged_share(name), abs=0.02)
            assert work.overwritten < (1 - least) * work.merged
        assert_no_step_is_merged_twice(fleet)
        samples = samples_in_model(fleet)
        assert set() < listed_as_merged(fleet) <= set(samples)
        assert (len(set(samples)), state.data.totals.returned) == (len(samples), 0)
        assert not warnings_of(fleet)


@pytest.mark.release
@pytest.mark.parametrize("fault", ["cut off", "back last", "slower", "pauses"])
def test_a_site_that_misses_rounds_loses_no_step(fault):
    far = Site(step_s=12 if fault == "slower" else 1)
    with marked_fleet(Site(), Site(), far, **INTERVAL, **PLAIN_MEAN, **LEASES) as fleet:
        fleet.run_to(5)
        cuts_s = {"cut off": (0, 0, 50), "back last": (40, 40, 55)}.get(fault, ())
        for learner, seconds in zip(fleet.learners, cuts_s, strict=False):
            for hub in fleet.synchronizers:
                fleet.network.cut(learner.name, hub.name, seconds)
        if fault == "pauses":
            far.step_s = 30
            fleet.scheduler.call_later(2, setattr, far, "step_s", 1)
        fleet.run_to(13)
        own = [i for i, step in enumerate(fleet.steps) if step.learner_id == "l2"]
        fleet.run_to(17)
        assert fleet.marks()[:, own].mean() >= 0.99
        assert_no_step_is_merged_twice(fleet)
        samples = samples_in_model(fleet)
        assert len(set(samples)) == len(samples)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(4))
def test_no_step_is_merged_twice_through_kills_a_failover_and_a_rollback(seed):
    rng = random.Random(seed)
    sites = [Site(), Site(rng.choice((1, 3)), 6, rng.choice((0, 1.5))), Site(1.5, 1)]
    with marked_fleet(*sites, seed=seed, **INTERVAL, **PLAIN_MEAN, **LEASES) as fleet:
        fleet.run_to(rng.uniform(2, 3))
        fleet.restart(rng.choice(fleet.learners), rng.uniform(1, 20))
        fleet.run_to(rng.uniform(4, 5))
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(10)
        for name, own in fleet.engine.core.state.account.items():
            assert own.work.merged_share == pytest.approx(fleet.merged_share(name), abs=0.05)
        assert set() < listed_as_merged(fleet) <= set(samples_in_model(fleet))
        fleet.engine.handle(ev.RollBack(fragment=rng.randrange(12), reason="a test"))
        fleet.run_to(13)
        assert_no_step_is_merged_twice(fleet)


@pytest.mark.parametrize(
    ("count", "parts"),
    [
        (1, {}),
        *(
            pytest.param(12, {name: True} if name else {}, marks=pytest.mark.release, id=name)
            for name in ("", "has_shards", "has_relays", "is_hub_lost")
        ),
    ],
)
def test_drawn_faults_break_no_invariant(count, parts):
    for seed in [x for x in range(100) if profile_of(x) is Profile.MULTI][:count]:
        assert run_seed(seed, recipe="fast", **parts).counts["updates_that_kept_steps"]
