"""A slow link does not set the pace while the others form a quorum, and still contributes."""

from collections import Counter

import pytest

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


@pytest.mark.parametrize("push_s", [0.9, 1.5, 5.0])
def test_a_link_that_is_always_slow_stays_busy_and_delivers_every_fragment(push_s):
    site = Site("abcd", "x", push_s)
    site.run(10 * SYNC_S)
    first = len(site.log)
    period = site.run(40 * SYNC_S)
    assert period.pace >= 0.99
    assert period.shares["x"] >= 0.6 * STEP_S / push_s
    accepted = only((effect for _, effect in site.log[first:]), ef.AcceptPush)
    counts = Counter(x.key.fragment for x in accepted if x.key.learner_id == "x")
    assert len(counts) == FRAGMENTS
    assert max(counts.values()) - min(counts.values()) <= 2


@pytest.mark.parametrize("near", ["a", "abcd"])
def test_a_push_that_outlasts_the_push_timeout_is_merged_while_it_progresses(near):
    site = Site(near, "x", 9.0, push_timeout_s=2.0)
    site.run(20 * SYNC_S)
    period = site.run(20 * SYNC_S)
    assert period.pace >= 0.99
    assert period.shares["x"] >= 3 / (20 * FRAGMENTS)
    assert not only((effect for _, effect in site.log), ef.QuarantineChanged)


def parked(site):
    """Runs until an early push has arrived, and returns its key."""
    for _ in range(10 * FRAGMENTS):
        site.run(STEP_S)
        for early in site.core.state.early.values():
            if (pending := early.pending.get("x")) and pending.has_arrived:
                return pending.header.key
    raise AssertionError("no push is early")


@pytest.mark.parametrize("cause", ["rest", "rollback", "room", "drain", "no steps"])
def test_an_early_push_is_dropped_if_it_is_in_the_way(cause):
    site = congested("abcd", "x", 0.9)
    key = parked(site)
    if cause == "rest":
        place = {"local_step": site.steps["x"], "owed": ()}
        site.feed(ev.LearnerRested(learner_id="x", incarnation=key.incarnation, **place))
    elif cause == "rollback":
        site.feed(ev.RollBack(fragment=key.fragment, reason="a test"))
    elif cause == "no steps":
        for _ in range(round(site.settings.push_timeout_s + 2 * SYNC_S)):
            site.heard(*site.lives)
            site.advance(1.0)
    elif cause == "drain":
        site.feed(ev.DrainStarted())
    else:
        site.mute.add("a")
        site.run(STEP_S)
        site.feed(ev.PushHeld(site.headers["a"].key, ev.WAIT_FOR_ROOM))
    site.run(SYNC_S)
    effects = [effect for _, effect in site.log]
    assert [x.outcome for x in only(effects, ef.AnswerPush) if x.key == key] == [ef.Outcome.DROPPED]


@pytest.mark.parametrize(("near", "far"), [("abc", "x"), ("ab", "xy"), ("a", "xyz")])
def test_rounds_keep_their_pace_however_much_of_the_fleet_is_always_slow(near, far):
    site = Site(near, far, 0.6)
    site.run(10 * SYNC_S)
    period = site.run(30 * SYNC_S)
    assert period.pace >= 0.95
    assert sum(period.shares[name] for name in far) >= 0.6 * STEP_S / 0.6


@pytest.mark.parametrize(("near", "far"), [("abc", "x"), ("ab", "xy"), ("a", "xyz")])
def test_classic_rounds_wait_if_a_quarter_of_the_fleet_is_always_slow(near, far):
    site = Site(near, far, 0.6, recipe="classic")
    site.run(5 * SYNC_S)
    assert set(site.run(10 * SYNC_S).shares.values()) == {1.0}


def test_lasting_congestion_of_much_of_the_fleet_counts_as_always_slow():
    site = congested("ab", "xy", 0.5, recipe="classic")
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


def test_the_learners_of_a_site_push_together():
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


def test_a_hiccup_delays_only_a_few_contributions():
    site = congested("ab", "x", 100.0)
    learner = site.core.state.roster.find("x")
    num_missed = site.core.state.committed - learner.num_accepted
    site.run(1.25)
    assert site.core.state.links.slow == {"x"}
    site.push_s = 0.05
    site.run(2 * SYNC_S)
    assert not site.core.state.links.slow
    assert site.core.state.committed - learner.num_accepted <= num_missed + FRAGMENTS


def test_a_slow_link_is_given_one_push_at_a_time():
    site = congested("ab", "x", 100.0)
    site.run(SYNC_S)
    first = len(site.log)
    site.run(5 * SYNC_S)
    pulled = pulls(effect for _, effect in site.log[first:])
    assert 0 < sum(name == "x" for name, _ in pulled) <= 3


def test_no_grace_window_waits_for_a_learner_that_is_still_joining():
    site = congested("a", "x", 0.05)
    site.up("y")
    site.run(SYNC_S)
    assert site.core.state.pace.grace_s() > 0.1
    site.advance(0.01)
    site.report("a", "x")
    assert "grace" not in {x.state for x in site.core.state.rounds}
    assert site.run(2 * SYNC_S).pace >= 1.0


def test_a_hiccup_costs_no_contribution():
    site = congested("ab", "x", 100.0)
    learner = site.core.state.roster.find("x")
    num_missed = site.core.state.committed - learner.num_accepted
    site.run(0.5)
    site.push_s = 0.05
    site.run(0.25)
    site.run(2 * SYNC_S)
    assert not site.core.state.links.slow
    assert site.core.state.committed - learner.num_accepted == num_missed
