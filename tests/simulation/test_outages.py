"""Chip failures and repairs: their distribution, the lost work, and a step-by-step cross-check."""

import math
import random
from itertools import pairwise
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.config.spellings import DAY_S
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.outages import Stretch, draw_away_s, stretches
from diloco_fleet.planning.simulate import make_timelines
from diloco_fleet.planning.timeline import Availability, StepClock, StepTimes, measure_availability


def model(**changes: Any) -> FleetModel:
    return FleetModel(**({"chips": 150_000.0, "upscale": 12.0} | changes))


def availability(fleet: FleetModel, num_learners: int = 1) -> Availability:
    timelines = make_timelines(fleet, num_learners)
    return measure_availability(timelines, [x.alive for x in timelines], fleet.duration)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"chips": 0}, "chips is 0"),
        ({"step": math.nan}, "step is nan"),
        ({"duration": math.inf}, "duration is inf"),
        ({"downscale": -1.0}, "downscale is -1.0; between 0 and"),
        ({"return_shape": -2.0}, "return_shape is -2.0; between 0.1 and"),
    ],
)
def test_a_model_that_cannot_be_is_refused(changes: dict[str, float], words: str) -> None:
    with pytest.raises(UsageError, match=words) as caught:
        model(**changes)
    assert caught.value.reason is Reason.CONFIG_INVALID


@pytest.mark.parametrize(("shape", "power"), [(1.5, 1.0), (0.8, 3.0), (2.0, 0.4)])
def test_times_away_have_the_distribution_of_the_paper(shape: float, power: float) -> None:
    drawn = model(return_shape=shape, return_power=power)
    rng = random.Random(0)
    times = [draw_away_s(drawn, rng) for _ in range(20_000)]
    for x in (20.0, 60.0, 133.0, 300.0):
        expected = (1 - math.exp(-((x / drawn.return_scale) ** shape))) ** power
        measured = sum(time <= x for time in times) / len(times)
        assert measured == pytest.approx(expected, abs=0.015)


@given(
    num_chips=st.floats(10.0, 1e6),
    mtbi_s=st.floats(1e5, 1e9),
    down_s=st.floats(0.0, 100.0),
    up_s=st.floats(0.0, 100.0),
    elastic=st.booleans(),
    seed=st.integers(0, 1000),
)
def test_a_learner_steps_or_stands_and_its_slices_are_never_more_than_it_has(
    num_chips: float, mtbi_s: float, down_s: float, up_s: float, *, elastic: bool, seed: int
) -> None:
    learner = model(chips=num_chips, mtbi=mtbi_s, downscale=down_s, upscale=up_s, elastic=elastic)
    until_s = 500.0
    found = list(stretches(learner, num_chips, until_s, random.Random(seed)))
    assert found == list(stretches(learner, num_chips, until_s, random.Random(seed))), (
        "the seed decides it"
    )
    assert found[0].begin_s == 0.0
    for stretch in found:
        assert 0.0 <= stretch.begin_s < stretch.end_s <= until_s
        assert 0 < stretch.share <= 1
        assert elastic or stretch.share == 1
    for one, next_one in pairwise(found):
        stop_s = next_one.begin_s - one.end_s
        least = (down_s if elastic else learner.restart) if one.is_cut else up_s
        assert stop_s >= least - 1e-6


@pytest.mark.parametrize(("is_cut", "end_s"), [(True, 22.0), (False, 20.5)])
def test_a_step_that_a_failure_interrupts_is_lost_and_others_are_not(is_cut, end_s) -> None:
    clock = StepClock([Stretch(3.0, 12.5, 1.0, is_cut), Stretch(20.0, 23.0, 0.5, is_cut=False)])
    assert clock.step(11.0, 2.0) == (end_s, 0.5)
    assert clock.step(end_s, 3.0) == (math.inf, 0.0)


def test_without_failures_every_chip_steps_all_the_time() -> None:
    assert availability(model(mtbi=math.inf), 4) == Availability(goodput=1, uptime=1, downtime_s=0)


def test_more_learners_change_nothing_for_those_before() -> None:
    one, four = (make_timelines(model(chips=m * 150e3, seed=3), m) for m in (1, 4))
    assert one[0].ends.tolist() == four[0].ends.tolist() != four[1].ends.tolist()


def test_equal_steps_laid_out_at_once_are_those_made_one_by_one() -> None:
    [at_once], [singly] = (
        make_timelines(model(duration=9e3, step_jitter=x), 1) for x in (0, 1e-12)
    )
    assert at_once.ends == pytest.approx(singly.ends, abs=1e-5)
    assert at_once.samples.tolist() == singly.samples.tolist()


def test_a_learner_waits_for_the_slowest_of_its_chips() -> None:
    times, rng = StepTimes(model(chips=100, chip_jitter=0.1), 0, 1), random.Random(0)
    expected = sum(2 * max(rng.lognormvariate(0, 0.1) for _ in range(100)) for _ in range(500))
    assert sum(times.draw(0.0) for _ in range(500)) == pytest.approx(expected, rel=0.01)


def test_slow_downs_take_their_share_of_the_time() -> None:
    [slowed] = make_timelines(model(mtbi=math.inf, slowdown_every=60, slowdown_for=60), 1)
    assert len(slowed.ends) == pytest.approx(DAY_S / 2 * (1 / 2 + 1 / 6), rel=0.05)


def test_one_that_is_not_elastic_pays_a_restart_for_every_failure() -> None:
    """Then goodput is that of one exponential time after another, each with the same cost."""
    learner = model(elastic=False, step=1.0, duration=20 * DAY_S, seed=1)
    mtbf_s = learner.mtbi / learner.chips
    expected = mtbf_s / (mtbf_s + learner.restart)
    assert availability(learner).goodput == pytest.approx(expected, abs=0.01)


def stepwise_goodput(learner: FleetModel, until_s: float, rng: random.Random) -> float:
    """A dumb reference: step by step, and slice by slice."""
    num_slices = round(learner.chips / learner.slice_chips)
    back_at = [0.0] * num_slices
    taking_part = set(range(num_slices))
    now = useful = 0.0
    fails = 1.0 - math.exp(-learner.step * learner.chips / num_slices / learner.mtbi)
    while now < until_s:
        joined = {x for x, at in enumerate(back_at) if at <= now}
        if joined - taking_part:
            taking_part = joined
            now += learner.upscale
            continue
        if not taking_part:
            now = min(back_at)
            continue
        now += learner.step
        failed = {x for x in taking_part if rng.random() < fails}
        if not failed:
            useful += learner.step * len(taking_part) / num_slices
            continue
        for x in failed:
            back_at[x] = now + draw_away_s(learner, rng)
        taking_part -= failed
        now += learner.downscale
    return useful / now


@pytest.mark.parametrize(
    ("num_chips", "days"),
    [
        (600_000.0, 1),
        pytest.param(150_000.0, 2, marks=pytest.mark.release),
        pytest.param(37_500.0, 4, marks=pytest.mark.release),
    ],
)
def test_goodput_is_that_of_a_count_step_by_step(num_chips: float, days: int) -> None:
    learner = model(chips=num_chips, duration=days * DAY_S, seed=5)
    expected = stepwise_goodput(learner, days * DAY_S, random.Random(5))
    measured = availability(learner)
    assert measured.goodput == pytest.approx(expected, abs=0.025)
