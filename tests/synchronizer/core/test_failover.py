"""How a new leader treats the learners of the previous leader."""

import dataclasses

import pytest

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import after_failover
from tests.support.core.leased_script import TIMEOUT_S, restored, with_a_lease
from tests.support.core.script import Script, only, pulls
from tests.support.core.states import restored_from, state_of


def taken_over(after_s: float) -> Script:
    """Returns the leader of term 2, ``after_s`` after the last heartbeats of a, b and c."""
    old = Script().warm("a", "b", "c")
    before = dataclasses.replace(restored_from(old), ages_s=dict.fromkeys("abc", after_s))
    new = Script(restored=before, term=2)
    new.lives, new.steps = dict(old.lives), dict(old.steps)
    new.feed(ev.Tick())
    return new


@pytest.mark.parametrize("after_s", [3.0, 4.5, 4.99, 5.0, 9.0])
def test_time_without_a_leader_does_not_mark_learners_gone(after_s: float) -> None:
    s = taken_over(after_s)
    assert only(s.advance(2.5), ef.CloseStream) == []
    assert [state_of(s, x) for x in "abc"] == ["disconnected"] * 3
    s.up("a", "b", "c")
    assert [state_of(s, x) for x in "abc"] == ["live"] * 3


def test_the_first_round_waits_no_longer_than_a_learner_may_be_silent() -> None:
    s = taken_over(3.0)
    s.up("a", "b")
    assert pulls(s.report("a", "b")) == []
    assert pulls(s.advance(1.99)) == []
    assert state_of(s, "c") == "expected"
    assert {name for name, _ in pulls(s.advance(0.02))} == {"a", "b"}


def test_data_holder_is_gone_after_a_full_timeout_under_the_new_leader() -> None:
    old = with_a_lease()
    s = Script(old.settings, restored=restored(old, ages_s={"a": 4.5, "b": 4.5}), term=2)
    s.advance(TIMEOUT_S - 0.01)
    assert state_of(s, "a") == "disconnected"
    s.advance(0.02)
    assert state_of(s, "a") == "gone"


def test_leases_outlast_the_search_of_learners_whose_leader_froze() -> None:
    old = with_a_lease()
    before = after_failover(restored(old, ages_s={"a": 3.5, "b": 3.5}), old.settings)
    s = Script(old.settings, restored=before, term=2)
    s.advance(4 * old.settings.lease_timeout_s + TIMEOUT_S - 0.01)
    assert "a" in s.core.state.data.holders()
    s.advance(0.02)
    assert "a" not in s.core.state.data.holders()


def test_the_first_round_after_a_long_stall_waits_for_the_same_learners_as_after_a_kill() -> None:
    old = Script().warm("a", "b", "c")
    before = dataclasses.replace(restored_from(old), ages_s={"a": 60.0, "b": 60.5, "c": 90.0})
    s = Script(restored=after_failover(before, old.settings), term=2)
    assert [state_of(s, x) for x in "abc"] == ["expected", "expected", "disconnected"]
