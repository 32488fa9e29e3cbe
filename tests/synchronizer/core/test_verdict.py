"""Only a run that merges is healthy, however slowly, and any other verdict names the true cause."""

import dataclasses
from collections.abc import Callable

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.election import TERM_GAP
from synchronizer_server.core.health.verdict import Observed, State, Verdict, judge_leader
from tests.support.core.script import ACTIONS, Script, settings
from tests.support.core.states import restored_from
from tests.support.messages import mentions


def judged(s: Script, **facts: object) -> Verdict:
    published = [(at, x.sync_s) for at, x in s.log if isinstance(x, ef.PublishRound)]
    published_at, sync_s = published[-1] if published else (None, 0.0)
    waits = [wait for wait, _ in s.core.waits(s.now)]
    seen = Observed(now=s.now, published_at=published_at, usual_sync_s=sync_s, waits=waits)
    return judge_leader(s.core.state, dataclasses.replace(seen, **facts))


def wait(s: Script, *live: str, seconds: int) -> set[State]:
    """Lets time pass in which these learners send heartbeats. Returns the states of that time."""
    states = set()
    for _ in range(seconds):
        s.heard(*live)
        s.advance(1.0)
        states.add(judged(s).state)
    return states


def merging(*names: str, **changes: object) -> Script:
    return Script(settings(num_learners=len(names), **changes)).warm(*names)


def resumed(term: int) -> Script:
    """Returns the leader of a later term, with the rounds of term 1."""
    s = Script(restored=restored_from(merging("a", "b")), term=term)
    s.feed(ev.Tick())
    return s


def test_a_run_that_merges_is_healthy() -> None:
    verdict = judged(merging("a", "b"))
    assert verdict == (State.HEALTHY, "", "2 of 2 learners live, no open warning")


def test_a_learner_that_has_never_stepped_is_not_healthy() -> None:
    s = merging("a", "b")
    s.join("b")
    assert judged(s) == (State.DEGRADED, "learners", "1 of 2 learners live, 1 joined")
    s.open("b")
    assert judged(s) == (State.DEGRADED, "learners", "1 of 2 learners live, 1 starting")
    s.report("b")
    assert judged(s).state is State.HEALTHY


def test_a_complete_run_names_the_learners_that_start_after_its_end() -> None:
    s = Script(settings(total_global_steps=6), restored=restored_from(merging("a", "b")), term=2)
    assert judged(s) == (State.IDLE, "complete", "the run is complete")
    s.up("b")
    assert judged(s).reason == "complete"
    assert mentions(judged(s).message, "b started too late", "unchanged", "new run")


@pytest.mark.parametrize(
    ("auto", "reason", "named"),
    [
        ((), "pulling", "pushes from a"),
        (("push",), "merging", "outer step"),
        (("push", "merge"), "persist", "being persisted"),
    ],
)
def test_a_round_that_stops_at_any_stage_stalls_the_run(
    auto: tuple[str, ...], reason: str, named: str
) -> None:
    s = merging("a", push_floor_s=30.0)
    s.auto = set(auto)
    s.report("a")
    assert wait(s, "a", seconds=9) == {State.HEALTHY}
    wait(s, "a", seconds=3)
    verdict = judged(s)
    assert verdict[:2] == (State.STALLED, reason)
    assert mentions(verdict.message, named, "12 s ago")


def test_a_held_round_passes_on_the_detail_of_its_wait() -> None:
    s = merging("a")
    s.auto = {"push", "merge"}
    s.report("a")
    s.feed(ev.RoundHeld(reason="replica", detail="store-b has not acknowledged"))
    wait(s, "a", seconds=12)
    verdict = judged(s, lacks_redis=True)
    assert verdict[:2] == (State.STALLED, "replica")
    assert mentions(verdict.message, "store-b", "Redis does not answer")


def test_learners_that_live_but_do_not_step_are_named() -> None:
    s = merging("a", "b")
    wait(s, "a", "b", seconds=12)
    assert judged(s)[:2] == (State.STALLED, "steps")
    assert mentions(judged(s).message, "a or b to finish a step")


def test_pushes_that_keep_failing_stall_the_run_although_no_single_wait_is_long() -> None:
    s = merging("a", quarantine_after=0)
    for _ in range(24):
        s.report("a")
        s.push_open("a")
        s.fail("a", Reason.CORRUPT, refused=True)
        s.advance(0.5)
    assert judged(s)[:2] == (State.STALLED, "pushes_failing")
    assert mentions(judged(s).message, "a (CORRUPT)")


@pytest.mark.parametrize("heartbeat_timeout_s", [5.0, 600.0])
def test_a_leader_that_hears_no_learner_does_not_blame_the_quorum(
    heartbeat_timeout_s: float,
) -> None:
    s = merging("a", "b", heartbeat_timeout_s=heartbeat_timeout_s)
    s.advance(11.0)
    verdict = judged(s)
    assert verdict[:2] == (State.STALLED, "no_learners")
    assert mentions(verdict.message, "hears from no learner")
    assert "quorum" not in verdict.message


@pytest.mark.parametrize(
    ("fault", "facts", "reason", "named"),
    [
        (lambda s: s.close("b"), {}, "quorum", "b (disconnected)"),
        (lambda s: s.feed(ev.ShardsChanged(problem="shard 1 is down")), {}, "shards", "shard 1"),
        (lambda _: None, {"store_failure": "DISK_FULL"}, "store_failing", "DISK_FULL"),
        (lambda s: s.close("b"), {"store_hang": "the store hangs"}, "store_hangs", "hangs"),
    ],
)
def test_a_cause_that_rules_merging_out_stalls_the_run_at_once(
    fault: Callable[[Script], object], facts: dict[str, object], reason: str, named: str
) -> None:
    s = merging("a", "b", quorum=2)
    fault(s)
    verdict = judged(s, **facts)
    assert verdict[:2] == (State.STALLED, reason)
    assert mentions(verdict.message, named)


@pytest.mark.parametrize(
    ("step_s", "commit_s", "sync_interval"), [(90, 1, 4), (20, 50, 16), (2, 1, 400)]
)
def test_long_steps_long_commits_and_rare_rounds_are_never_a_stall(
    step_s: int, commit_s: int, sync_interval: int
) -> None:
    s = Script(settings(num_learners=1, sync_interval=sync_interval))
    s.up("a")
    s.seed("a")
    s.auto = {"push", "merge"}
    states = []
    committing_s = 0
    while s.core.state.committed < 5:
        states += wait(s, "a", seconds=1)
        if round(s.now) % step_s == 0:
            s.report("a")
        committing_s = committing_s + 1 if "persist" in s.reasons() else 0
        if committing_s > commit_s:
            s.persisted(s.core.state.committed + 1)
            committing_s = 0
    assert set(states) == {State.STARTING, State.HEALTHY}
    assert set(states[len(states) // 2 :]) == {State.HEALTHY}


def test_a_quorum_that_needs_a_slow_learner_gets_its_step_time() -> None:
    s = Script(settings(quorum=3))
    s.up("a", "b", "c")
    s.seed("a")
    s.auto = set(ACTIONS)
    states = []
    for second in range(1, 400):
        s.report(*("abc" if second % 60 == 0 else "ab"))
        states.append(wait(s, "a", "b", "c", seconds=1))
    assert set().union(*states[130:]) == {State.HEALTHY}


@pytest.mark.parametrize(
    ("facts", "reason", "named"),
    [
        ({"stalled": {"b"}}, "learners", "1 of 2 learners live, 1 stalled"),
        ({"lacks_standby": True}, "no_standby", "no standby in sync"),
        ({"lacks_redis": True}, "no_redis", "Redis"),
        ({"warnings": {"LOSS_SPIKE"}}, "warnings", "LOSS_SPIKE"),
    ],
)
def test_a_run_that_merges_despite_a_fault_is_degraded(
    facts: dict[str, object], reason: str, named: str
) -> None:
    verdict = judged(merging("a", "b"), **facts)
    assert verdict[:2] == (State.DEGRADED, reason)
    assert mentions(verdict.message, named)


def test_a_new_run_is_starting_for_as_long_as_its_first_learner_needs() -> None:
    s = Script()
    s.advance(3600.0)
    assert judged(s) == (State.STARTING, "no_learners", "no learner has joined yet")
    s.up("a")
    assert judged(s)[:2] == (State.STARTING, "seeder")
    s.seed("a")
    assert wait(s, "a", seconds=100) == {State.STARTING}
    assert judged(s, stalled={"a"})[:2] == (State.STALLED, "steps")


def test_a_new_term_is_healthy_only_after_its_first_round() -> None:
    s = resumed(term=2)
    assert judged(s)[:2] == (State.STARTING, "no_learners")
    s.advance(11.0)
    assert judged(s)[:2] == (State.STALLED, "no_learners")
    s.up("a", "b")
    assert judged(s)[:2] == (State.STARTING, "steps")
    s.auto = set(ACTIONS)
    s.report("a", "b", step=100)
    wait(s, "a", "b", seconds=6)
    s.report("a", "b")
    assert judged(s).state is State.HEALTHY


@pytest.mark.parametrize(
    ("term", "state"), [(3, State.STARTING), (4, State.STALLED), (1 + TERM_GAP, State.STARTING)]
)
def test_terms_that_publish_nothing_are_a_crash_loop(term: int, state: State) -> None:
    verdict = judged(resumed(term))
    assert verdict.state is state
    assert (verdict.reason == "restarts") == (state is State.STALLED)


def test_the_terms_that_a_restore_discarded_are_no_crash_loop() -> None:
    s = resumed(term=9)
    s.core.state.account.restored_term = 8
    assert judged(s).state is State.STARTING


def test_a_run_that_is_not_meant_to_merge_is_idle() -> None:
    complete = Script(settings(total_global_steps=4)).run_to_end("a", "b", "c")
    assert judged(complete)[:2] == (State.IDLE, "complete")
    s = merging("a")
    s.leave("a")
    assert judged(s)[:2] == (State.IDLE, "learners_left")
    s.feed(ev.DrainStarted())
    assert judged(s)[:2] == (State.IDLE, "stopping")


@pytest.mark.parametrize(("reason", "later"), [("done", "complete"), ("SIGTERM", "learners_left")])
def test_a_run_of_passes_is_complete_while_its_scripts_have_ended(reason, later) -> None:
    s = merging("a", epochs=1)
    s.feed(ev.LearnerLeft(learner_id="a", incarnation=s.lives["a"], reason=reason))
    assert judged(s)[:2] == (State.IDLE, "learners_left"), "a further stage may follow"
    s.advance(31.0)
    assert judged(s)[:2] == (State.IDLE, later)
    s.up("a")
    assert judged(s)[1] != "complete"


def test_learners_that_leave_before_the_end_stall_the_run() -> None:
    s = merging("a", total_global_steps=1000)
    s.leave("a")
    assert judged(s)[:2] == (State.STALLED, "no_learners")
