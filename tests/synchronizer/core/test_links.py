"""A slow link does not set the pace while the others form a quorum, and still contributes."""

from __future__ import annotations

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import only, pulls
from tests.support.core.site import FRAGMENTS, STEP_S, SYNC_S, Site


def congested(near, far, push_s, **changes):
    site = Site(near, far, **changes)
    site.run(SYNC_S)
    assert set(site.run(SYNC_S).shares.values()) == {1.0}
    site.push_s = push_s
    return site


@pytest.mark.parametrize("push_s", [0.15, 0.5, 5.0])
@pytest.mark.parametrize(("near", "far"), [("a", "xy"), ("abc", "wxyz")])
def test_a_congested_site_costs_little_pace_and_returns_soon(near, far, push_s):
    site = congested(near, far, push_s)
    assert site.run(10 * SYNC_S).pace >= 0.9
    assert not only((effect for _, effect in site.log), ef.QuarantineChanged)
    site.push_s = 0.05
    site.run(2 * SYNC_S)
    assert set(site.run(SYNC_S).shares.values()) == {1.0}


@pytest.mark.parametrize(("push_s", "least_share"), [(0.4, 0.3), (1.5, 0.005)])
def test_a_link_that_is_always_slow_contributes_in_turns(push_s, least_share):
    site = Site("abcd", "x", push_s)
    site.run(20 * SYNC_S)
    period = site.run(40 * SYNC_S)
    assert period.pace >= 0.9
    assert period.shares["x"] >= least_share


@pytest.mark.parametrize(("near", "far"), [("abc", "x"), ("ab", "xy"), ("a", "xyz")])
def test_rounds_wait_if_a_quarter_of_the_fleet_is_always_slow(near, far):
    site = Site(near, far, 0.6)
    site.run(5 * SYNC_S)
    assert set(site.run(10 * SYNC_S).shares.values()) == {1.0}


def test_lasting_congestion_of_much_of_the_fleet_counts_as_always_slow():
    site = congested("ab", "xy", 0.5)
    site.run(22 * SYNC_S)
    assert set(site.run(5 * SYNC_S).shares.values()) == {1.0}


def test_rounds_wait_for_a_congested_site_that_the_quorum_needs():
    site = congested("a", "xy", 0.5, quorum=2)
    assert set(site.run(10 * SYNC_S).shares.values()) == {1.0}


def test_a_congested_site_merges_alone_if_the_others_stop_stepping():
    site = congested("a", "xy", 0.5)
    site.run(5 * SYNC_S)
    site.stepping = "xy"
    period = site.run(5 * SYNC_S)
    assert period.pace > 0.15
    assert period.shares["x"] > 0.8


def test_the_learners_of_a_site_rest_and_push_together():
    site = congested("a", "wxy", 0.2)
    for name in "wxy":
        site.core.state.roster.find(name).site = "east"
    site.run(2 * SYNC_S)
    first = len(site.log)
    period = site.run(12 * SYNC_S)
    pulled = pulls(effect for _, effect in site.log[first:])
    assert len({tuple(t for who, t in pulled if who == name) for name in "wxy"}) == 1
    assert period.pace >= 0.9
    assert period.shares["w"] == period.shares["x"] == period.shares["y"] > 0.03


def test_a_hiccup_costs_no_contribution():
    site = congested("ab", "x", 100.0)
    learner = site.core.state.roster.find("x")
    num_missed = site.core.state.committed - learner.num_accepted
    site.run(0.5)
    site.push_s = 0.05
    site.run(0.25)
    assert site.core.state.links.slow == {"x"}
    site.run(2 * SYNC_S)
    assert not site.core.state.links.slow
    assert site.core.state.committed - learner.num_accepted == num_missed


def test_a_learner_whose_earlier_pushes_clog_its_link_rests_too():
    site = congested("ab", "x", 100.0)
    site.run(SYNC_S)
    num_pulls = 0
    for _ in range(5 * FRAGMENTS):
        for name, t in pulls(site.report("x", "a", "b") + site.advance(STEP_S)):
            if name == "x":
                num_pulls += 1
                site.feed(
                    ev.PullDeclined(
                        learner_id=name,
                        incarnation=site.lives[name],
                        global_step=t,
                        reason=Reason.OUT_OF_MEMORY_BUDGET,
                    )
                )
    assert 0 < num_pulls <= 6


def test_no_grace_window_waits_for_a_learner_that_is_still_joining():
    site = congested("a", "x", 0.05)
    site.up("y")
    site.run(SYNC_S)
    assert site.core.state.pace.grace_s() > 0.1
    site.advance(0.01)
    site.report("a", "x")
    assert "grace" not in {x.state for x in site.core.state.rounds}
    assert site.run(2 * SYNC_S).pace >= 1.0
