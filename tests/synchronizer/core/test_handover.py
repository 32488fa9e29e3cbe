"""When a leader counts as stalled, and when its standby offers to replace it."""

import pytest

from synchronizer_server.core import events as ev
from synchronizer_server.core.handover import Relief, StallDetector
from tests.support.core.script import ACTIONS, Script, settings

TIMEOUT_S = 3.0
CHECK_S = 0.25


class Watched:
    """A leader with two learners and a detector."""

    def __init__(self, num_elements=1000, *, is_seeded=True, **changes):
        run = settings(num_learners=2, lease_timeout_s=TIMEOUT_S, **changes)
        self.script = Script(run).warm("a", "b") if is_seeded else Script(run)
        self.detector = StallDetector(self.script.core.state, self.script.now)
        self.num_elements = num_elements
        self.holds_lease = True

    def run(self, seconds, *, stepping="", heard=""):
        """Returns the first stall and the seconds until it, or None and ``seconds``."""
        s = self.script
        for number in range(round(seconds / CHECK_S)):
            s.report(*stepping)
            s.heard(*heard)
            stall = self.detector.check(
                s.now, num_elements=self.num_elements, holds_lease=self.holds_lease
            )
            if stall is not None:
                return stall, number * CHECK_S
            s.advance(CHECK_S)
        return None, seconds


def test_learners_may_take_any_time_for_a_step():
    assert Watched().run(600, heard="ab") == (None, 600)


def test_a_leader_that_merges_without_one_site_is_not_stalled():
    leader = Watched()
    leader.script.auto = set(ACTIONS)
    assert leader.run(60, stepping="a") == (None, 60)


@pytest.mark.parametrize(("quorum", "heard"), [(1, ""), (2, "a")])
def test_a_leader_without_its_quorum_needs_a_successor_that_has_it(quorum, heard):
    stall, after_s = Watched(quorum=quorum).run(60, heard=heard)
    assert stall.num_callers_needed == quorum
    assert f"it reaches {len(heard)} learners" in stall.cause
    assert after_s == pytest.approx(5.0, abs=CHECK_S), "the heartbeat timeout"


def test_learners_that_report_and_get_no_pull_are_out_of_reach():
    stall, after_s = Watched().run(60, stepping="ab")
    assert stall.num_callers_needed == 1
    assert after_s == pytest.approx(1.5 * TIMEOUT_S, abs=CHECK_S)


def test_a_push_may_take_long_while_its_bytes_arrive():
    leader = Watched(quorum=2)
    s = leader.script
    s.report("a", "b")
    s.push("a")
    s.push_open("b")
    for num_bytes in range(1, 200):
        s.progress("b", num_bytes)
        assert leader.run(1, heard="ab") == (None, 1)


def test_the_initial_weights_may_take_long_to_arrive_and_to_reach_the_standby():
    leader = Watched(is_seeded=False, quorum=2)
    s = leader.script
    s.join("a")
    for fragment in range(s.P):
        assert leader.run(30) == (None, 30)
        s.stage_seed("a", fragment)
    s.feed(ev.RoundHeld(reason="replica", detail="it is slow"))
    assert leader.run(120) == (None, 120)


def test_a_leader_whose_initial_weights_stop_arriving_is_stalled():
    leader = Watched(is_seeded=False, push_timeout_s=20.0)
    leader.script.join("a")
    stall, after_s = leader.run(60)
    assert stall.num_callers_needed == 1
    assert after_s == pytest.approx(20.0, abs=CHECK_S)


@pytest.mark.parametrize(
    ("working", "cause"), [({"push"}, "a merge"), ({"push", "merge"}, "its store")]
)
def test_any_successor_does_better_than_a_leader_whose_own_work_hangs(working, cause):
    leader = Watched()
    leader.script.auto = working
    stall, after_s = leader.run(60, stepping="ab")
    assert stall.num_callers_needed == 0
    assert cause in stall.cause
    assert after_s == pytest.approx(1.5 * TIMEOUT_S, abs=CHECK_S)


def test_retries_of_a_failing_store_are_no_progress():
    leader = Watched()
    s = leader.script
    s.auto = {"push", "merge"}
    s.report("a", "b")
    for _ in range(2):
        s.persist_failed(s.core.state.committed + 1)
        assert leader.run(2, heard="ab") == (None, 2)
    assert leader.run(2, heard="ab")[0] is not None


def test_the_first_round_of_a_70b_model_may_take_minutes():
    leader = Watched(num_elements=70_000_000_000 // 24 // 8)
    leader.script.auto = {"push"}
    leader.script.report("a", "b")
    assert leader.run(300, heard="ab") == (None, 300)


def test_the_time_for_the_own_work_follows_recent_rounds():
    leader = Watched()
    s = leader.script
    s.auto = {"push", "merge"}
    for seconds in (4, 16, 60):
        assert leader.run(seconds, stepping="ab") == (None, seconds)
        s.persisted(s.core.state.committed + 1)
    stall, after_s = leader.run(600, stepping="ab")
    assert stall is not None
    assert after_s == pytest.approx(4 * 60 + 1.5 * TIMEOUT_S, abs=1.0)


@pytest.mark.parametrize(("outages_s", "allowed_s"), [((20, 0), 4.5), ((20, 20), 84.5)])
def test_one_overdue_round_buys_no_time_but_a_lasting_slowness_does(outages_s, allowed_s):
    leader = Watched()
    s = leader.script
    s.auto = {"push", "merge"}
    for seconds in outages_s:
        s.report("a", "b")
        until = s.now + seconds
        while leader.run(CHECK_S, heard="ab") and s.now < until:
            s.advance(CHECK_S)
        s.persisted(s.core.state.committed + 1)
    assert leader.run(600, stepping="ab")[1] == pytest.approx(allowed_s, abs=4.0)


@pytest.mark.parametrize("deprived", ["a", "ab"])
def test_a_leader_that_merges_is_stalled_if_its_updates_reach_no_quorum(deprived):
    leader = Watched()
    s = leader.script
    s.auto = set(ACTIONS)
    stalls = []
    for _ in range(round(2 * TIMEOUT_S / CHECK_S)):
        for learner in s.core.state.roster:
            applied = 0 if learner.learner_id in deprived else s.core.state.committed
            learner.known_global_steps = (applied,) * s.P
        stalls.append(leader.run(CHECK_S, stepping="ab")[0])
    assert stalls[-1] is None if deprived == "a" else stalls[-1].num_callers_needed == 1
    assert not any(stalls[: round(TIMEOUT_S / CHECK_S)])


def test_a_round_that_waits_for_a_standby_stalls_only_a_leader_without_the_lease():
    leader = Watched()
    s = leader.script
    s.auto = {"push", "merge"}
    s.report("a", "b")
    s.feed(ev.RoundHeld(reason="replica", detail="it is slow"))
    assert leader.run(60, heard="ab") == (None, 60)
    leader.holds_lease = False
    assert "Redis or a standby" in leader.run(60, heard="ab")[0].cause


def test_a_leader_knows_that_it_is_cut_off_before_its_standby_is_overdue():
    leader = Watched()
    leader.run(10, heard="a")
    assert not leader.detector.is_cut_off(leader.script.now)
    leader.run(TIMEOUT_S / 2)
    assert leader.detector.is_cut_off(leader.script.now)


# -- the standby -----------------------------------------------------------------------------------


def test_a_standby_offers_nothing_to_a_working_leader():
    relief = Relief(TIMEOUT_S)
    relief.on_call("a", 0.0)
    assert not relief.is_wanted(5.0)
    relief.on_notice(0)
    assert relief.is_wanted(5.0)
    relief.on_notice(None)
    assert not relief.is_wanted(5.0)


def test_a_quorum_of_different_learners_must_call_during_the_stall():
    relief = Relief(TIMEOUT_S)
    relief.on_call("b", 0.0)
    relief.on_notice(2)
    for now in range(1, 30):
        relief.on_call("a", now)
        assert not relief.is_wanted(now)
    relief.on_call("b", 30.0)
    assert not relief.is_wanted(30.5), "it may be about to join the leader"
    assert relief.is_wanted(32.0)
    assert not relief.is_wanted(60.0), "they have stopped calling"


def hand_over(relief, global_step, now, *, num_lacking=0, callers=""):
    """Gives up the lead in a stall, after which the successor's own work is overdue."""
    relief.on_notice(num_lacking)
    for caller in callers:
        relief.on_call(caller, now)
    relief.on_handed_over(global_step, now)
    relief.on_notice(0)


@pytest.mark.parametrize(
    ("own", "reached", "successors", "is_wanted"),
    [(0, "a", 1, True), (0, "a", 0, False), (1, "", 1, True), (1, "", 0, True), (1, "a", 1, False)],
)
def test_a_former_leader_offers_at_once_what_has_not_failed(own, reached, successors, is_wanted):
    relief = Relief(TIMEOUT_S)
    hand_over(relief, 7, 0.0, num_lacking=own, callers=reached)
    relief.on_notice(successors)
    assert not relief.is_wanted(5.0)
    relief.on_call("a", 5.0)
    assert relief.is_wanted(7.0) is is_wanted


def test_a_former_leader_rests_ever_longer_unless_its_successor_merges():
    relief = Relief(TIMEOUT_S)
    hand_over(relief, 7, 0.0)
    relief.on_stored(8)
    assert [relief.is_wanted(now) for now in (299.0, 300.0)] == [False, True]
    hand_over(relief, 8, 1000.0)
    assert [relief.is_wanted(now) for now in (1599.0, 1600.0)] == [False, True]
    hand_over(relief, 8, 2000.0)
    relief.on_stored(10)
    assert relief.is_wanted(2001.0)
    hand_over(relief, 10, 3000.0)
    assert relief.is_wanted(3300.0)
