"""One step of a slower learner serves the rounds that fall into it, and no more."""

import pytest

from decoupled_diloco.errors import Reason
from synchronizer_server.core import effects as ef
from tests.support.core.script import Script, only, pulls, settings

STEP_S = 0.25


class Pair(Script):
    """Two learners with H = P = 24. A step of "slow" takes ``slowdown`` steps of "fast"."""

    def __init__(self, slowdown=3, **changes):
        super().__init__(settings(num_learners=2, num_fragments=24, sync_interval=24, **changes))
        self.slowdown, self.auto = slowdown, {"push", "merge", "persist"}
        self.up("fast", "slow")
        self.seed("fast")
        self.span = self.core.state.roster.find("slow").span

    def run(self, num_steps, stepping=("fast", "slow")):
        """Returns each round's number of contributors during so many steps of "fast"."""
        first = len(self.log)
        for step in range(num_steps):
            self.heard("fast", "slow")
            if "slow" in stepping and step % self.slowdown == 0:
                self.report("slow")
            if "fast" in stepping:
                self.report("fast")
            self.advance(STEP_S)
        rounds = only((effect for _, effect in self.log[first:]), ef.PublishRound)
        return [len(x.summary.contributions) for x in rounds]


def settled(slowdown=3, **changes):
    pair = Pair(slowdown, **changes)
    pair.run(6 * slowdown)
    return pair


@pytest.mark.parametrize("quorum", [1, 2])
@pytest.mark.parametrize("slowdown", [2, 3, 6])
def test_a_slower_learner_is_in_every_round_at_the_pace_of_the_faster(slowdown, quorum):
    assert settled(slowdown, quorum=quorum).run(24) == [2] * 24


def test_a_span_begins_only_after_a_schedule_has_asked_for_its_copies():
    pair = Pair(quorum=2)
    assert pair.run(9) == [2, 2, 2]
    assert pair.span.extend((21, 22), 24) == (21, 22, 23, 0, 1)
    assert pair.run(3) == [2] * pair.span.planned


@pytest.mark.parametrize(("quorum", "num_copies"), [(1, 14), (2, 8)])
def test_the_copies_of_a_very_slow_learner_are_bounded(quorum, num_copies):
    assert len(settled(40, quorum=quorum).span.extend((1, 2, 3), 24)) == num_copies


@pytest.mark.parametrize("quorum", [1, 2])
def test_a_stalled_learner_serves_only_the_rest_of_its_span(quorum):
    contributors = settled(quorum=quorum).run(24, stepping=["fast"])
    assert contributors.count(2) == 1
    assert (len(contributors) == 1) == (quorum == 2)


def test_a_round_needs_a_new_step_from_some_learner():
    pair = settled()
    assert pair.run(12, stepping=[]) == []


def test_a_step_whose_push_is_refused_serves_no_further_round():
    pair = settled()
    pair.mute = {"slow"}
    pair.run(1)
    pair.push_open("slow")
    pair.fail("slow", Reason.NON_FINITE, refused=True)
    first = len(pair.log)
    pair.run(4, stepping=["fast"])
    assert {name for name, _ in pulls(effect for _, effect in pair.log[first:])} == {"fast"}


def test_a_learner_that_has_caught_up_copies_no_more_than_the_others():
    pair = settled()
    pair.slowdown = 1
    assert pair.run(4) == [2] * 4
    assert pair.span.extend((1, 2), 24) == (1, 2)


def pause(pair, stepping=("fast",)):
    """Lets "slow" take four steps, and then none for the time of four."""
    return pair.run(4) + pair.run(4, stepping)


def test_a_span_covers_stalls_only_while_they_recur():
    pair = settled(1)
    pause(pair)
    pair.run(1)
    assert pair.span.planned == 1
    pause(pair)
    assert pause(pair) == [2] * 8
    assert pair.run(24, stepping=["fast"]).count(2) == 2
    pair.run(66)
    assert pair.span.planned == 1


@pytest.mark.parametrize(("quorum", "stepping"), [(1, []), (2, ["fast"])])
def test_pauses_that_no_round_passes_by_get_no_span(quorum, stepping):
    pair = settled(1, quorum=quorum)
    for _ in range(4):
        assert set(pause(pair, stepping)) == {2}
    assert [x.span.planned for x in pair.core.state.roster] == [1, 1]


def test_the_throughput_counts_the_time_of_pauses():
    pair = settled(1)
    fast, slow = map(pair.core.state.roster.find, ("fast", "slow"))
    for _ in range(16):
        pause(pair)
    assert slow.tokens_per_second == pytest.approx(fast.tokens_per_second / 2, rel=0.1)
    pair.run(100, stepping=["fast"])
    assert 0 < slow.tokens_per_second < fast.tokens_per_second / 4


def test_learners_that_take_turns_get_no_span_whatever_their_timing():
    pair = Pair(quorum=2)
    for turn in range(12):
        for name in ("fast", "slow") if turn % 3 else ("slow", "fast"):
            pair.advance(0.01 * 1.5**turn)
            pair.report(name)
            assert [x.span.planned for x in pair.core.state.roster] == [1, 1]
