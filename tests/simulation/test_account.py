"""The leader's account of work agrees with the marks that the steps leave in the model."""

import random

import pytest

from synchronizer_server.core import events as ev
from synchronizer_server.core.health.shares import Cause
from synchronizer_server.core.weights import FRESH_SYNCS
from synchronizer_server.leader.status import status_message
from tests.simulation.harness.run import recipe_of
from tests.support.marked_fleet import (
    LEASES,
    Site,
    listed_as_merged,
    marked_fleet,
    samples_in_model,
    warnings_of,
)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(1, 25))
def test_reported_shares_match_the_model_through_kills_and_a_failover(seed):
    rng = random.Random(seed)
    sites = [
        Site(rng.choice((1, 1, 1.5, 3)), rng.choice((1, 2, 6)), rng.choice((0, 0, 1.5, 5)))
        for _ in range(rng.randint(2, 4))
    ]
    has_leases = seed % 2 == 1
    settings = {"num_fragments": rng.choice((4, 6, 12)), **(LEASES if has_leases else {})}
    with marked_fleet(*sites, seed=seed, recipe=recipe_of(seed), **settings) as fleet:
        victims = [None, *rng.choices(fleet.learners, k=2)]
        rng.shuffle(victims)
        for number, victim in enumerate(victims):
            fleet.run_to(6 * number + rng.uniform(3, 6))
            fleet.restart(victim or fleet.leader(), rng.uniform(1, 20))
        fleet.run_to(26)
        status = status_message(fleet.engine)
        assert status.record_term > 1
        for row in status.learners:
            tokens = [x.num_tokens * (x.learner_id == row.learner_id) for x in fleet.steps]
            true_share = fleet.merged_share(row.learner_id, may_lag=True)
            assert row.merged_share == pytest.approx(true_share, abs=0.03)
            assert row.tokens_processed == pytest.approx(sum(tokens), rel=0.02)
        if has_leases:
            assert set() < listed_as_merged(fleet) <= set(samples_in_model(fleet))


@pytest.mark.parametrize(
    ("recipe", "least", "most"),
    [("fast", 0, 0.02), pytest.param("classic", 0.05, 2 / 12, marks=pytest.mark.release)],
)
def test_healthy_fleet_keeps_its_work_and_repeats_no_sample_in_a_failover(recipe, least, most):
    with marked_fleet(Site(), Site(batch=6), recipe=recipe, **LEASES) as fleet:
        fleet.run_to(4)
        for own in map(fleet.engine.core.state.account.of, ("l0", "l1")):
            assert own.discarded < 0.01 * own.settled
        fleet.restart(fleet.leader(), 5)
        fleet.run_to(7)
        state = fleet.engine.core.state
        small, large = (state.account.of(x) for x in ("l0", "l1"))
        assert large.tokens_per_sync == pytest.approx(3 * small.tokens_per_sync, rel=0.1)
        assert least < small.overwritten / small.settled < most
        assert small.work.merged_share == pytest.approx(fleet.merged_share("l0"), abs=0.03)
        assert state.data.totals.returned == 0
        assert not warnings_of(fleet)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("fault", "then"),
    [
        ("congestion", "failover"),
        ("quarantine", "nothing"),
        pytest.param("congestion", "nothing", marks=pytest.mark.release),
        pytest.param("quarantine", "failover", marks=pytest.mark.release),
    ],
)
def test_samples_that_reached_no_fragment_are_delivered_later_or_trained_again(fault, then):
    far = Site()
    with marked_fleet(Site(), far, **LEASES) as fleet:
        fleet.run_to(2)
        if fault == "congestion":
            far.push_s = 100
        else:
            fleet.engine.handle(ev.LossJudged(learner_id="l1", divergence="it diverged"))
        fleet.run_to(7)
        num_returned = fleet.engine.core.state.data.totals.returned
        assert num_returned > 32 if fault == "quarantine" else num_returned == 0
        far.push_s = 0
        fleet.engine.handle(ev.LossJudged(learner_id="l1", divergence=""))
        if then == "failover":
            fleet.restart(fleet.leader(), 5)
        # Without a failover, the push that is under way stays stuck until its timeout.
        fleet.run_to(16 if (fault, then) == ("congestion", "nothing") else 12)
        in_model = samples_in_model(fleet)
        assert set() < listed_as_merged(fleet) <= set(in_model)
        assert fault == "quarantine" or fleet.merged_share("l1") > 0.9
        learner = fleet.learners[1].learner
        assert (learner.incarnation.number > 1) == (then != "nothing")
        assert learner.data.status.num_lost == 0
        if then == "nothing":
            assert len(in_model) == len(set(in_model))


@pytest.mark.release
def test_lasting_congestion_is_warned_of_until_it_ends():
    far = Site()
    with marked_fleet(Site(), far) as fleet:
        fleet.run_to(2)
        far.push_s = 100
        fleet.run_to(10 + FRESH_SYNCS)
        assert list(warnings_of(fleet)) == ["l1"]
        assert "100% was discarded" in warnings_of(fleet)["l1"]
        assert Cause.SLOW_LINK in warnings_of(fleet)["l1"]
        far.push_s = 0
        fleet.run_to(22 + FRESH_SYNCS)
        assert not warnings_of(fleet)


@pytest.mark.parametrize(
    ("push_s", "sync_interval", "cause"), [(5, 12, Cause.LATE_UPDATES), (1.2, 4, Cause.SHORT_SYNC)]
)
def test_few_fragments_on_a_busy_link_are_warned_of(push_s, sync_interval, cause):
    """The default recipe keeps these steps."""
    settings = {"recipe": "classic", "num_fragments": 4, "sync_interval": sync_interval}
    with marked_fleet(Site(push_s=push_s), **settings) as fleet:
        fleet.run_to(10)
        assert fleet.merged_share("l0") < 0.7
        assert cause in warnings_of(fleet)["l0"]
