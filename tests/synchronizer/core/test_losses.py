"""The loss judge convicts a learner that goes wrong alone, and no learner of a healthy fleet."""

import math
import random
from collections import defaultdict

import pytest

from synchronizer_server.core.health.losses import LossJudge
from tests.support.messages import numbers

H = 24
FAULT = 300


def curve(step):
    return 2.4 + 3.0 * math.exp(-step / 60)


def train(loss_of, *, periods=(1, 1, 1, 1), noise=0.1, seed=0, judge=None):
    """Returns the times at which each learner was diverged, and those of a spike.

    Learner i reports ``loss_of(i, time)`` with Gaussian noise at every ``periods[i]``-th time.
    """
    judge, rng = judge or LossJudge(H), random.Random(seed)
    diverged, spikes = defaultdict(list), []
    for time in range(900):
        for i, period in enumerate(periods):
            if time % period == 0:
                judge.observe(str(i), loss_of(i, time) + rng.gauss(0.0, noise))
            if judge.divergence(str(i)):
                diverged[i].append(time)
        if judge.spike():
            spikes.append(time)
    return dict(diverged), spikes


def faulty(loss, *, learners=(0,), until=math.inf):
    return lambda i, t: loss if i in learners and FAULT <= t < until else curve(t)


@pytest.mark.each_value
@pytest.mark.parametrize("num_learners", [2, 4, 70])
@pytest.mark.parametrize("loss", [3.6, 41.0, 1.7e308])
def test_faulty_learner_is_convicted_within_a_sync_interval(loss, num_learners):
    diverged, spikes = train(faulty(loss), periods=[1] * num_learners)
    assert (set(diverged), spikes) == ({0}, [])
    assert FAULT < diverged[0][0] <= FAULT + H
    assert diverged[0] == list(range(diverged[0][0], 900))


def test_verdict_gives_the_losses_of_the_learner_and_its_peers():
    judge = LossJudge(H)
    train(lambda i, t: 41.0 if i == 0 and t >= FAULT else 2.4, noise=0.0, judge=judge)
    assert numbers(judge.divergence("0")) == [2.4, 41, 2.4, 2.4]


def test_learner_is_released_after_a_healthy_sync_interval():
    diverged, _ = train(faulty(5.5, until=500))
    assert 500 + H <= diverged[0][-1] <= 500 + 2 * H


def test_creeping_rise_is_convicted():
    diverged, _ = train(lambda i, t: curve(t) + (i == 0) * max(t - FAULT, 0) * 0.006)
    assert set(diverged) == {0}


@pytest.mark.parametrize(("learners", "convicted"), [((0, 1), {0, 1}), ((0, 1, 2), set())])
def test_at_most_half_of_the_fleet_is_convicted(learners, convicted):
    assert set(train(faulty(5.5, learners=learners))[0]) == convicted


def test_tolerance_of_zero_convicts_no_learner():
    assert train(faulty(41.0), judge=LossJudge(H, 0.0)) == ({}, [])


HEALTHY = {
    "different sites": lambda i, t: curve(t) * (0.2, 1.0, 1.0, 3.0)[i],
    "one site stops improving": lambda i, t: curve(t if i else min(t, 20)),
    "easy site gets the others' data": lambda i, t: curve(t) * (1.0 if i or t > FAULT else 0.3),
    "single bad batches": lambda i, t: 50.0 if (t + i) % 37 < 2 and t > 9 else curve(t),
    "sawtooth of the syncs": lambda i, t: curve(t) + (1 + i) * (1 - t % H / H) / 4,
    "around zero": lambda _i, _t: 0.0,
    "negative": lambda _i, t: curve(t) - 10.0,
}


@pytest.mark.parametrize("noise", [0.01, 1.0])
@pytest.mark.parametrize("periods", [(1,), (1, 1), (1, 2, 20, 1)])
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_fleet_has_no_verdict(name, periods, noise):
    diverged, spikes = train(HEALTHY[name], periods=periods, noise=noise)
    assert diverged == {}
    # A single learner is the whole fleet, so its harder data is a spike.
    assert not spikes or (len(periods), name) == (1, "easy site gets the others' data")


@pytest.mark.parametrize("periods", [(1, 1), (1, 1, 1, 1), (1, 4, 4, 4), (4, 1, 1, 1)])
def test_spike_of_the_fleet_is_found_and_convicts_no_learner(periods):
    def loss_of(i, t):
        return curve(t) + (t >= FAULT + 2 * i) * (2.0 if i else 4.0) * math.exp((FAULT - t) / 100)

    diverged, spikes = train(loss_of, periods=periods)
    assert diverged == {}
    assert FAULT < spikes[0] <= FAULT + H * max(periods)


@pytest.mark.parametrize("periods", [(1, 1), (1, 1, 1, 1)])
@pytest.mark.parametrize(("duration", "convicted"), [(3 * H, set()), (20 * H, {0})])
def test_uneven_spike_convicts_only_a_learner_that_stays_far_above(periods, duration, convicted):
    def loss_of(i, t):
        return (3.6 if i else 37.0) if FAULT <= t < FAULT + duration else curve(t)

    diverged, spikes = train(loss_of, periods=periods)
    assert set(diverged) == convicted
    assert FAULT < spikes[0] <= FAULT + H


def test_diverged_learner_does_not_hide_a_spike_of_the_rest():
    def loss_of(i, t):
        return (100.0, 6.0)[i] if t >= FAULT + i * H else curve(t)

    diverged, spikes = train(loss_of, periods=(1, 1))
    assert set(diverged) == {0}
    assert FAULT + H < spikes[0] <= FAULT + 2 * H


def test_peers_that_repeat_their_last_logged_loss_do_not_convict():
    """The Hugging Face Trainer has a new loss only when it logs, and learners log in turn."""

    def loss_of(i, t):
        logged_at = max(t - (t + 20 * i) % 100, 0)
        return curve(logged_at) + 3.0 * (logged_at >= 600)

    assert train(loss_of, noise=0.0)[0] == {}


def test_new_leader_finds_a_spike_that_follows_its_first_merges():
    _, spikes = train(lambda _i, t: 2.6 if t < 4 else 4.4)
    assert spikes[0] <= H


def test_spike_of_the_fleet_is_not_blamed_on_a_learner_that_records_a_sum():
    diverged, spikes = train(lambda i, t: (1 if i else 64) * (curve(t) + 2.0 * (t >= FAULT)))
    assert diverged == {}
    assert FAULT < spikes[0] <= FAULT + H
