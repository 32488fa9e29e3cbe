"""Data leases in the core: keeping them, reclaiming them, and counting data as merged."""

import pytest

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.data import leases
from synchronizer_server.core.data.records import DataRange
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.core.state import Restored
from tests.support.core.leased_script import (
    TIMEOUT_S,
    lease,
    leased,
    restored,
    trained,
    with_a_lease,
)
from tests.support.core.leases_kit import WISHES, claimed
from tests.support.core.script import ACTIONS, Script, answers, only, pulls, settings
from tests.support.messages import mentions


def test_learner_that_returns_in_time_keeps_its_leases():
    s = leased()
    s.up("a", "b")
    lease(s, "a")
    s.close("a")
    s.advance(TIMEOUT_S - 0.1)
    s.open("a")
    s.heard("b")
    s.advance(1.0)
    assert "a" in s.core.state.data.holders()
    assert s.core.state.data.unnamed.record.num_returned == 0


def read_to(s, name, last):
    """Lets a learner train lease after lease, until it has trained the range ``last``."""
    for _ in range(11):
        held = lease(s, name, f"after step {s.steps.get(name)}")
        trained(s, name, held, held.where.stop)
        if held.where == last:
            return
    pytest.fail(f"{name} never got {last}")


@pytest.mark.parametrize("away", ["close", "stay"])
def test_silent_learner_loses_its_leases_at_the_epochs_end_and_its_pushes_are_refused(away):
    s = leased()
    s.up("a", "b")
    s.seed("b")
    held = lease(s, "a")
    if away == "close":
        s.close("a")
    for _ in range(6):
        s.advance(1.0)
        s.heard("b")
    read_to(s, "b", DataRange(0, 90, 100))
    assert "a" in s.core.state.data.holders(), "it may still be training on them"
    assert lease(s, "b", "last").where == held.where
    assert s.core.state.roster.find("a").state is LearnerState.GONE
    s.open("a")
    assert not s.core.state.roster.find("a").live, "it has to join again"
    assert answers(s.push_open("a", t=1)) == ["a refused LEASE_LOST"]
    s.up("a")
    assert lease(s, "a").where == DataRange(1, 0, 10)


def test_a_learner_without_leases_that_was_silent_comes_back_as_before():
    s = leased()
    s.up("a", "b")
    s.seed("a")
    s.advance(TIMEOUT_S + 1.0)
    s.open("a")
    assert s.core.state.roster.find("a").live


def test_leaving_or_a_later_incarnation_returns_leases_at_once():
    s = leased()
    s.up("a", "b")
    first, second = lease(s, "a"), lease(s, "b")
    s.leave("a")
    s.join("b")
    assert s.core.state.data.unnamed.record.num_returned == 20
    assert s.core.state.data.unnamed.record.returned == (
        DataRange(0, first.where.start, second.where.stop),
    )


def test_a_contribution_counts_once_its_round_is_persisted_and_not_before():
    s = leased(num_learners=1, num_fragments=3)
    s.up("a")
    s.seed("a")
    held = lease(s, "a")
    s.auto = set(ACTIONS) - {"persist"}
    seen = []
    for position in (2, 4, 6, 8, 10):
        effects = trained(s, "a", held, position)
        effects += s.advance(0.1)
        while persisting := only(effects, ef.PersistRound):
            (summary,) = (x.summary for x in persisting)
            seen.append((summary.global_step, summary.merged_data))
            assert summary.data_totals is not None
            assert summary.data_totals.merged == s.core.state.data.unnamed.record.num_merged
            effects = s.persisted(summary.global_step)
    assert [t for t, _ in seen][:4] == [1, 2, 3, 4]
    assert seen[0][1] == seen[1][1] == (), "not in every fragment yet"
    assert seen[2][1] == (DataRange(0, 0, 2),)
    assert seen[3][1] == (DataRange(0, 2, 4),)


def test_retried_persist_reports_the_same_merged_data():
    s = leased(num_learners=1, num_fragments=3, overlap=1)
    s.up("a")
    s.seed("a")
    held = lease(s, "a")
    s.auto = set(ACTIONS) - {"persist"}
    effects: list[ef.Effect] = []
    for position in (1, 2, 3):
        effects = trained(s, "a", held, position) + s.advance(0.2)
        (first,) = only(effects, ef.PersistRound)
        if position < 3:
            s.persisted(first.summary.global_step)
    s.persist_failed(3, retry_after_s=1.0)
    (again,) = only(s.advance(1.1), ef.PersistRound)
    assert again.summary.merged_data == first.summary.merged_data == (DataRange(0, 0, 1),)


def test_after_a_restart_leases_stay_until_they_expire():
    s = leased()
    s.up("a", "b")
    s.seed("b")
    held = lease(s, "a")
    data_leases = s.core.state.data
    restored = Restored(
        global_step=0, versions=s.seed_versions(), incarnations=dict(s.lives),
        shards={"a": 0, "b": 1}, local_steps={}, tokens_merged={}, tokens_processed={"a": 7},
        quorum=1, data=data_leases.record,
    )  # fmt: skip
    again = Script(s.settings, restored=restored, term=2)
    assert again.core.state.account.of("a").trained == 7
    previous, claims = Incarnation(1, 1), (held,)
    assert again.core.data.why_lost("a", previous, claimed(claims), 1.0) is None
    again.advance(TIMEOUT_S - 0.1)
    assert "a" in again.core.state.data.holders()
    again.advance(0.2)
    assert "a" not in again.core.state.data.holders()
    assert "silent" in (again.core.data.why_lost("a", previous, claimed(claims), again.now) or "")


def test_more_learners_than_planned_take_part_in_rounds():
    s = leased(num_learners=2)
    s.up("a", "b", "c", "d")
    s.seed("a")
    assert sorted(x.shard for x in s.core.state.roster) == [0, 1, 2, 3]
    asked = {name for name, _ in pulls(s.report("a", "b", "c", "d"))}
    assert asked == {"a", "b", "c", "d"}


def test_fixed_shards_have_no_leases_and_admit_no_extra_learner():
    s = Script(settings(num_learners=1, data_mode="shards"))
    s.up("a")
    assert s.core.state.data is None
    assert s.core.shard_for("b") is None
    assert s.core.data.why_lost("a", None, (), 0.0) is None


def held_for(s: Script) -> list[list[str]]:
    """The learners that each wait for claims names."""
    details = [wait.detail for wait, _ in s.core.waits(s.now) if wait.reason == "claims"]
    return [[x for x in ("a", "b", "c", "late", "dead") if mentions(text, x)] for text in details]


def test_leasing_resumes_once_all_known_members_have_rejoined():
    """Silence is measured from the newest heartbeat, which marks the previous leader's end."""
    s = with_a_lease()
    ages = {"a": 7.0, "b": 7.5, "late": 7.2, "dead": 7.0 + TIMEOUT_S}
    again = Script(s.settings, restored=restored(s, ages_s=ages), term=2)
    assert held_for(again) == [["a", "b", "late"]]
    again.up("a", "b")
    assert held_for(again) == [["late"]]
    again.up("late")
    assert held_for(again) == []
    assert again.core.state.claims_until <= again.now
    assert lease(again, "b").where == DataRange(0, 0, 10), "a claims nothing: it is a new process"


def test_a_holder_that_the_membership_does_not_know_is_waited_for():
    s = with_a_lease()
    again = Script(s.settings, restored=restored(s, ages_s={"b": 1.0}), term=2)
    again.up("b")
    assert held_for(again) == [["a"]]
    again.advance(TIMEOUT_S)
    assert held_for(again) == [], "at most so long"
    assert "a" not in again.core.state.data.holders()


def test_claim_period_runs_in_full_without_the_membership_store():
    s = with_a_lease()
    again = Script(s.settings, restored=restored(s), term=2)
    again.up("a", "b")
    assert len(held_for(again)) == 1
    again.advance(TIMEOUT_S)
    assert held_for(again) == []


@pytest.mark.parametrize("takes_over_again", [False, True], ids=["later", "a term later"])
def test_unrecorded_lease_is_lost_once_others_could_have_taken_it(
    takes_over_again,
):
    """Only the dead leader knew of the lease, and another learner may have merged its data."""
    s = leased()
    s.up("a", "b")
    s.seed("b")
    before = restored(s, ages_s={"a": 1.0, "b": 1.0})
    claims = (lease(s, "a"),)
    again = Script(s.settings, restored=before, term=2)
    again.up("b")
    for _ in range(2):
        again.advance(TIMEOUT_S / 2)
        again.heard("b")
    held = lease(again, "b")
    assert held.where == claims[0].where
    again.auto = set(ACTIONS)
    for _ in range(20):
        trained(again, "b", held, held.where.stop)
        again.advance(0.2)
    assert again.core.state.data.unnamed.record.num_merged == 10
    lives = {"a": s.lives["a"], "b": again.lives["b"]}
    if takes_over_again:
        versions = tuple(again.core.state.lineage.current(x) for x in range(again.P))
        later = restored(again, incarnations=lives, versions=versions, ages_s={"b": 1.0})
        again = Script(s.settings, restored=later, term=3)
    why = again.core.data.why_lost("a", s.lives["a"], claimed(claims), again.now)
    assert "handed out again" in (why or "")
    own = again.core.data.why_lost("b", lives["b"], claimed((held,)), again.now)
    assert own is None, "it merged it itself, and need not know"


@pytest.mark.parametrize("just", [True, False], ids=["just", "since"])
def test_snapshot_learners_get_the_startup_wait_to_claim_leases(just):
    s = with_a_lease()
    data_leases = s.core.state.data
    data_leases.restore_snapshot("1.7", 2, {"a": s.lives["a"], "b": s.lives["b"]})
    ages = {"b": 1.0}
    again = Script(s.settings, restored=restored(s, has_just_gone_back=just, ages_s=ages), term=3)
    again.advance(TIMEOUT_S + 1.0)
    assert held_for(again) == [["a", "b"]]
    again.up("b")
    assert "a" in again.core.state.data.holders()
    again.advance(s.settings.startup_wait_s)
    assert held_for(again) == []
    assert again.core.state.data.holders() == []
    assert again.core.state.data.went_back.awaited == {}


def test_learner_at_the_lease_limit_loses_its_leases_and_continues(monkeypatch):
    monkeypatch.setattr(leases, "MAX_OPEN_LEASES", 3)
    s = leased()
    s.up("a", "b")
    s.seed("b")
    for request in ("1", "2", "3"):
        held = lease(s, "a", request)
        trained(s, "a", held, held.where.stop)
    effects = s.feed(
        ev.DataRequested(learner_id="a", incarnation=s.lives["a"], request_id="4", wishes=WISHES)
    )
    (grant,) = only(effects, ef.GrantData)
    assert grant.lease is None
    learner = s.core.state.roster.find("a")
    assert learner.lease_lost
    assert not learner.live
    assert s.core.state.data.unnamed.record.num_returned > 0
    assert answers(s.push_open("a", t=1)) == ["a refused LEASE_LOST"]
    s.up("a")
    assert lease(s, "a", "5").where.num_samples == 10


@pytest.mark.parametrize(("b_returns_after_s", "holders"), [(4.0, ["a", "b"]), (6.0, ["a"])])
@pytest.mark.parametrize("first_sign", [Script.open, lambda s, a: lease(s, a, "2")])
def test_no_lease_expires_while_the_leader_hears_no_learner(b_returns_after_s, holders, first_sign):
    s = leased()
    s.up("a", "b")
    s.seed("b")
    lease(s, "a")
    s.advance(0.5)
    lease(s, "b")
    s.advance(600.0)
    assert s.core.state.data.holders() == ["a", "b"]
    first_sign(s, "a")
    s.advance(0.1)
    s.open("a")
    read_to(s, "a", DataRange(1, 0, 10))
    for _ in range(2):
        s.advance(b_returns_after_s / 2)
        s.heard("a")
    s.open("b")
    assert s.core.state.data.holders() == holders
