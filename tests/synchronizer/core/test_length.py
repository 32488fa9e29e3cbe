"""A run ends when its learners have trained its tokens or its global steps."""

import pytest

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import Restored
from tests.support.core.script import ACTIONS, TOKENS, Script, only, settings


def fleet(num_steps, **changes):
    """Two learners that have taken 20 of the run's steps each."""
    run = settings(num_learners=2, total_tokens=num_steps * TOKENS, **changes)
    script = Script(run).warm("a", "b", steps=20)
    script.auto = set(ACTIONS)
    return script


def train(script, *names, steps=1000):
    for _ in range(steps):
        if not script.core.state.complete:
            script.report(*names)
            script.advance(0.1)


def stop_of(script):
    [stop] = only((x for _, x in script.log), ef.SendStop)
    return stop.global_step


@pytest.mark.parametrize(("names", "last_step"), [("ab", 50), ("a", 80)])
def test_the_remaining_learners_train_the_tokens(names, last_step):
    script = fleet(100)
    if "b" not in names:
        script.close("b")
    train(script, *names)
    assert sum(script.steps.values()) == 100
    assert stop_of(script) == pytest.approx(last_step, abs=1)
    assert script.core.state.progress.share == 1


def test_a_round_whose_record_lacks_the_tokens_is_not_the_last():
    script = fleet(44)
    script.auto.remove("persist")
    train(script, "a", "b", steps=2)
    first = script.core.state.committed + 1
    script.persisted(first)
    assert not script.core.state.finished
    assert script.core.state.progress.share < 1
    script.persisted(first + 1)
    assert stop_of(script) == first + 1


def test_a_round_that_has_not_begun_to_pull_is_abandoned():
    script = fleet(43)
    script.auto.remove("merge")
    train(script, "a", "b", steps=1)
    script.advance(0.05)
    merging, _ = script.core.state.rounds
    assert not only(script.report("a", "b"), ef.SendPull)
    script.merged(merging.global_step)
    assert stop_of(script) == merging.global_step


@pytest.mark.parametrize("steps_alone", [57, 70])
def test_work_from_an_outage_near_the_end_reaches_every_fragment(steps_alone):
    script = fleet(100, quorum=2)
    script.close("b")
    before = script.core.state.committed
    train(script, "a", steps=steps_alone)
    assert script.core.state.committed == before
    script.open("b")
    train(script, "a", "b")
    assert script.P <= stop_of(script) - before <= script.P + 1


def spent_fleet(**changes):
    """Two learners that can rest, after the step that has spent the budget."""
    script = fleet(60, **changes)
    for name in "ab":
        script.join(name, rests_at_budget=True)
        script.open(name)
    train(script, "a", "b", steps=10)
    return script


def rest(script, name):
    place = {"local_step": script.steps[name], "owed": tuple(range(script.P))}
    script.feed(ev.LearnerRested(learner_id=name, incarnation=script.lives[name], **place))


@pytest.mark.parametrize(("num_late_steps", "late_s"), [(1, 0), (2, 0), (9, 0), (1, 0.9)])
def test_every_fragment_pulls_the_last_step_of_a_learner_that_rests_late(num_late_steps, late_s):
    script = spent_fleet()
    rest(script, "a")
    script.advance(late_s)
    train(script, "b", steps=num_late_steps - 1)
    begin = len(script.log)
    script.report("b")
    rest(script, "b")
    script.advance(1)
    pulls = only((x for _, x in script.log[begin:]), ef.SendPull)
    assert sorted(x.fragment for x in pulls if x.learner_id == "b") == list(range(script.P))
    assert stop_of(script) == pulls[-1].global_step


def test_a_learner_that_steps_on_cannot_delay_the_end_for_ever():
    script = spent_fleet()
    before = script.core.state.committed
    for _ in range(3 * script.P):
        script.report("a")
        rest(script, "a")
        script.advance(0.2)
    assert stop_of(script) == before + 2 * script.P - 1


def test_the_papers_rule_ends_without_a_last_sync():
    assert spent_fleet(recipe="classic").core.state.complete


def fleet_of_rounds(*, can_rest=True, **changes):
    """Two learners, after the step that has reached the last of 60 global steps."""
    script = Script(settings(num_learners=2, total_global_steps=60, **changes))
    script.warm("a", "b", steps=20)
    script.auto = set(ACTIONS)
    for name in "ab":
        script.join(name, rests_at_budget=can_rest)
        script.open(name)
    while not (script.core.state.complete or script.core.state.progress.is_spent):
        train(script, "a", "b", steps=1)
    return script


def test_a_last_sync_changes_neither_the_steps_nor_the_rounds_of_a_length_in_global_steps():
    script = fleet_of_rounds()
    assert script.steps == fleet_of_rounds(can_rest=False).steps
    begin = len(script.log)
    rest(script, "a")
    script.report("b")  # It had begun this step.
    assert not only((x for _, x in script.log[begin:]), ef.SendPull)
    rest(script, "b")
    pulls = only((x for _, x in script.log[begin:]), ef.SendPull)
    assert sorted((x.learner_id, x.fragment) for x in pulls) == [
        (name, fragment) for name in "ab" for fragment in range(script.P)
    ]
    assert stop_of(script) == 60


def test_a_learner_that_does_not_come_to_rest_delays_the_last_sync_only_briefly():
    script = fleet_of_rounds()
    rest(script, "a")
    script.advance(script.core.state.settings.push_floor_s + 1)
    assert stop_of(script) == 60


def test_the_papers_rule_puts_off_no_round():
    assert stop_of(fleet_of_rounds(recipe="classic")) == 60


@pytest.mark.parametrize(("inherited", "is_finished"), [(399, False), (400, True)])
def test_a_new_leader_reads_from_the_record_whether_the_run_is_complete(inherited, is_finished):
    before = fleet(100)
    restored = Restored(
        global_step=20,
        versions=before.seed_versions(),
        incarnations=before.lives,
        shards={"a": 0, "b": 1},
        local_steps={},
        tokens_merged={},
        tokens_processed={"a": 500, "b": 100},
        inherited_tokens=inherited,
        quorum=1,
    )
    state = Script(settings(total_tokens=1000), restored=restored, term=2).core.state
    assert (state.finished, state.progress.num_tokens) == (is_finished, 600 + inherited)


def test_the_wait_for_a_late_learner_does_not_use_up_a_short_run():
    script = Script(settings(num_learners=2, total_tokens=200 * TOKENS)).run_to_end("a")
    assert script.steps == {"a": 200}
    assert stop_of(script) == pytest.approx(197, abs=1)
