"""How a new leader treats the learners of the previous leader."""

from __future__ import annotations

import dataclasses

import pytest

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.script import Script, only, pulls
from tests.synchronizer.core.test_data import TIMEOUT_S, restored, with_a_lease
from tests.synchronizer.core.test_membership import restored_from, state_of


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
