"""A round whose sum is lost collects again, and the same work is merged once."""

import pytest

from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from tests.support.core.models import Model
from tests.support.core.random_worlds import NUM_WORLDS, random_world
from tests.support.core.script import Script, answers, only, pulls, settings
from tests.support.core.simulation import World


class LosingWorld(World):
    """Sums are lost at any instant before their merge, until it is healed."""

    loses = 0.1

    def step(self, model: Model, epoch: int) -> None:
        super().step(model, epoch)
        if self.chance(self.loses):
            self.later(self.rng.uniform(0.0, 0.05), self.lose_all_unfinished)

    def lose_all_unfinished(self) -> None:
        for round_ in list(self.core.state.rounds):
            if round_.collecting or round_.pending:
                self.lose(round_.global_step)

    def merge(self, effect: ef.MergeRound) -> None:
        if effect.roll_back_to is None and self.chance(self.loses):
            self.lose(effect.global_step)
        else:
            super().merge(effect)

    def lose(self, global_step: int) -> None:
        for push in self.sums.pop(global_step, []):
            key = push.header.key
            self.accepted_bases.remove((key.learner_id, key.fragment, push.header.base))
        self.feed(ev.SumLost(global_step=global_step))

    def credited(self, model: Model, epoch: int, fragment: int) -> None:
        """Delays an acceptance, so that a learner may learn of it only from the update."""


@pytest.mark.parametrize("seed", range(NUM_WORLDS // 5))
def test_random_fleet_that_loses_sums_keeps_the_invariants_and_recovers(seed):
    world = random_world(seed, LosingWorld)
    world.run(until=15.0)
    world.heal()
    world.loses, before = 0.0, world.published

    def goes_on() -> bool:
        return world.core.state.complete or world.published >= before + 6

    world.run(until=world.now + 60.0, done=goes_on)
    assert goes_on(), world.core.waits(world.now)


def full_round() -> tuple[Script, int]:
    s = Script(settings(num_learners=2, quorum=2)).warm("a", "b")
    t = s.t
    s.report("a", "b")
    assert only(s.push("a") + s.push("b"), ef.MergeRound)
    return s, t


def test_a_push_of_a_lost_sum_is_no_duplicate_and_is_taken_once_it_is_asked_for_again():
    s, t = full_round()
    s.feed(ev.SumLost(global_step=t))
    assert answers(s.feed(s.headers["a"])) == ["a dropped UNAVAILABLE"]
    assert pulls(s.report("a", "b")) == [("a", t), ("b", t)]
    effects = s.push("a", num_steps=2)
    assert answers(effects) == ["a accepted"]
    assert not only(effects, ef.CountersCut)


def test_a_drain_does_not_wait_for_a_sum_that_is_lost():
    s, t = full_round()
    assert not only(s.feed(ev.DrainStarted()), ef.Completed)
    assert only(s.feed(ev.SumLost(global_step=t)), ef.Completed)
    assert not s.feed(ev.SumLost(global_step=t))
    assert s.core.state.committed == t - 1
