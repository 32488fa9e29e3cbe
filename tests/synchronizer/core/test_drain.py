"""A drained learner is asked to leave until it does, across restarts and failovers."""

import dataclasses

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as ef
from synchronizer_server.core.data.records import DataRecord, WentBack
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.core.state import Restored
from synchronizer_server.membership.base import Member, MembershipState
from synchronizer_server.stats.totals import make_record, restored_from
from synchronizer_server.store.record_json import record_from_json, record_to_json
from tests.support.core.script import Script, only, settings


def state_of(s: Script, name: str) -> str:
    learner = s.core.state.roster.find(name)
    assert learner is not None
    return learner.state.value


def drain_asked(effects: list[ef.Effect]) -> list[tuple[str, str]]:
    return [(e.learner_id, e.reason) for e in only(effects, ef.SendDrain)]


def test_a_learner_that_is_asked_to_leave_and_does_is_drained_until_it_joins_again():
    s = Script().warm("a", "b", "c")
    assert drain_asked(s.drain("a")) == [("a", "new disk")]
    assert state_of(s, "a") == "live", "until it has left"
    s.leave("a")
    assert state_of(s, "a") == "drained"
    s.close("a")
    s.advance(100)
    assert state_of(s, "a") == "drained", "its silence is no news"
    assert drain_asked(s.up("a")) == [], "an operator restarted it on purpose"
    s.leave("a")
    assert state_of(s, "a") == "left"


def test_drain_is_repeated_to_the_next_incarnation():
    s = Script().warm("a", "b", "c")
    s.drain("a")
    s.close("a")
    assert state_of(s, "a") == "disconnected"
    assert drain_asked(s.open("a")) == [("a", "new disk")], "the same incarnation, a new stream"
    assert drain_asked(s.up("a")) == [("a", "new disk")]
    s.leave("a")
    assert state_of(s, "a") == "drained"


def test_next_leader_restores_finished_and_pending_drains():
    old = Script().warm("a", "b", "c")
    old.drain("a")
    old.leave("a")
    old.drain("b")
    record = record_of(old)
    here = [Member(learner_id=x, incarnation=old.lives[x], age_s=0.1) for x in "abc"]
    s = Script(restored=restored_with(record, here), term=2)
    assert [state_of(s, x) for x in "abc"] == ["drained", "expected", "expected"]
    assert drain_asked(s.up("b", "c")) == [("b", "new disk")]
    later = [Member(learner_id="a", incarnation=Incarnation(1, 9), age_s=0.1)]
    s = Script(restored=restored_with(record, later), term=2)
    assert state_of(s, "a") == "expected", "the membership knows a later incarnation: it was let in"
    assert drain_asked(s.up("a")) == []


def record_of(s: Script) -> RoundRecord:
    state = s.core.state
    return make_record(state, global_step=6, versions=state.lineage.vector(), fingerprint="f")


def test_a_restored_snapshot_voids_the_marks_of_earlier_drains():
    record = record_of(Script().warm("a", "b", "c"))
    went_back = WentBack(term=3, snapshot="1.6", awaited={})
    record = dataclasses.replace(record, data=DataRecord(went_back=went_back))
    marks = {"a": Incarnation(2, 1), "b": Incarnation(4, 1), "unknown": Incarnation(4, 1)}
    roll = MembershipState(members=(), quorum=None, seeded=True, drained=marks)
    assert [x.learner_id for x in restored_from(record, roll, quorum=1).drains] == ["b"]


def test_a_new_leader_stops_waiting_for_the_leases_of_a_retired_learner():
    leased = settings(data_mode="leases", data_length=1000)
    old = Script(leased).warm("a", "b", "c")
    here = [Member(learner_id=x, incarnation=old.lives[x], age_s=0.1) for x in "abc"]
    s = Script(leased, restored=restored_with(record_of(old), here), term=2)
    s.up("a", "b")
    s.report("a", "b")
    assert {x.reason for x, _ in s.core.waits(s.now) if "c" in x.detail.split()} >= {"claims"}
    s.lives["c"] = old.lives["c"]
    s.drain("c")
    s.leave("c")
    assert state_of(s, "c") == "drained"
    assert not [x for x, _ in s.core.waits(s.now) if "c" in x.detail.split()]


def restored_with(record: RoundRecord, members: list[Member]) -> Restored:
    read = record_from_json(record_to_json(record))
    return restored_from(
        read, MembershipState(members=tuple(members), quorum=None, seeded=True), quorum=1
    )
