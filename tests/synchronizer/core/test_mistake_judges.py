"""The judges of batches and learning rates find each mistake, and pass its correct relatives."""

import math
import random

import pytest

from decoupled_diloco.values.fingerprints import Opening
from synchronizer_server.core.health.batches import BatchJudge
from synchronizer_server.core.health.rates import RateJudge


def test_equal_openings_on_different_shards_are_twins():
    judge = BatchJudge(24)
    assert judge.twin_of("a", 0, Opening(7, 0)) is None
    assert judge.twin_of("b", 1, Opening(8, 0)) is None
    assert judge.twin_of("c", 2, Opening(7, 500)) == "a"
    assert judge.twin_of("d", 3, Opening(7, 0)) == "a"


@pytest.mark.parametrize(("name", "shard"), [("a", 1), ("successor", 0)])
def test_a_learner_is_no_twin_of_itself_or_of_its_predecessor(name, shard):
    judge = BatchJudge(24)
    judge.twin_of("a", 0, Opening(7, 0))
    assert judge.twin_of(name, shard, Opening(7, 0)) is None


@pytest.mark.parametrize(
    ("openings", "replayed"),
    [
        ([(7, 0), (7, 300), (7, 300), (7, 700)], [0, 300, 0, 700]),
        ([(7, 0), (8, 300), (8, 400)], [0, 0, 0]),
        ([(8, 300), (8, 400)], [0, 0]),
        ([(7, 0), (7, 40)], [0, 0]),
        ([(7, 0), (7, 0, True), (7, 300)], [0, 0, 0]),
    ],
    ids=["replays", "one checkpoint twice", "same, new leader", "unmerged steps", "epochs"],
)
def test_only_a_long_replay_from_the_start_of_the_data_is_reported(openings, replayed):
    judge = BatchJudge(40)
    assert [judge.replayed_steps("a", Opening(*x), None) for x in openings] == replayed


def test_a_new_leader_takes_the_first_opening_from_the_learner():
    assert BatchJudge(24).replayed_steps("a", Opening(7, 300), Opening(7, 0)) == 300


def differences(rate_of, seed, *, restart_at=None):
    """Runs three learners of very different speeds, which see the global step with a delay."""
    rng, judge, found = random.Random(seed), RateJudge(), []
    speeds, steps = {"a": 0.9, "b": 0.4, "c": 0.03}, dict.fromkeys("abc", 0)
    known, since = dict.fromkeys("abc", 0), dict.fromkeys("abc", 0)
    for tick in range(2000):
        if tick == restart_at:
            judge.forget("b")
            steps["b"] = 0
        for name in (x for x, speed in speeds.items() if rng.random() < speed):
            rate = rate_of(known[name], since[name], steps[name])
            step = max(known[name], tick // 10 - rng.randrange(3))
            since[name] = since[name] + 1 if step == known[name] else 0
            known[name], steps[name] = step, steps[name] + 1
            if (comparison := judge.observe(name, step, rate)) and comparison.differs:
                found.append(comparison)
    return found


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    "rate_of",
    [
        lambda t, *_: min(t / 20, (1 + math.cos(math.pi * t / 200)) / 2),
        lambda t, *_: 0.1 ** (t // 50),
        lambda t, *_: 1 - t % 25 / 25,
        lambda t, since, _: min((t + min(since, 24) + 1) / 20, 1),
        lambda _, __, own: 1 if own else 0,
    ],
    ids=["warm-up and cosine", "steps", "warm restarts", "interpolated", "late first rate"],
)
def test_a_schedule_on_the_global_step_never_differs(rate_of, seed):
    assert differences(rate_of, seed, restart_at=1000) == []


@pytest.mark.parametrize("seed", range(3))
def test_a_warm_up_that_begins_again_differs_until_it_has_caught_up(seed):
    def rate_of(step, _, own):
        return 1 if step < 90 else min(own / 25, 1)

    found = [x for x in differences(rate_of, seed, restart_at=1500) if x.low.learner_id == "b"]
    assert found
    assert all(147 <= x.global_step <= 154 and x.high.value == 1 for x in found)


def test_rates_that_are_both_negligible_do_not_differ():
    judge = RateJudge()
    judge.observe("a", 0, 1.0)
    found = [judge.observe(x, t, r) for t in range(1, 9) for x, r in (("a", 1e-3), ("b", 1e-6))]
    assert [x.differs for x in found if x] == [False] * 6
