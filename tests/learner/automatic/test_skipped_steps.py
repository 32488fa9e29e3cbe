"""A loop that skips every step is noticed, and evaluations and long steps are not."""

from __future__ import annotations

import math

import pytest
import torch
from torch import nn

from learner_client.automatic.skipped_steps import SkippedSteps
from tests.support.learner.bare_script import bare_script


class Loop:
    """A loop in which each call takes a second. It has taken steps of ``step_s`` seconds."""

    def __init__(self, step_s=1, num_steps=3, *, is_training=True):
        self.model = nn.Linear(2, 1).train(is_training)
        self.skips = SkippedSteps(bare_script(self.model))
        self.watchdog = self.skips.script.watchdog
        self.skips.on_join()
        self.step()
        for _ in range(num_steps):
            self.backward(step_s - 1)
            self.step()

    def step(self):
        self.watchdog.on_step()
        self.skips.before_step()
        self.skips.on_tick(1.0, has_stepped=True)

    def wait(self, seconds, work=lambda: None):
        for _ in range(seconds):
            work()
            self.skips.on_tick(1.0, has_stepped=False)

    def backward(self, seconds, value=1.0):
        self.wait(seconds, lambda: self.model(torch.full((2,), value)).backward())


@pytest.mark.parametrize("is_training", [True, False])
def test_overflowing_loop_is_timed_and_given_up_until_it_steps(is_training):
    loop = Loop(is_training=is_training)
    loop.backward(40, math.inf)
    assert (loop.skips.seconds, loop.skips.are_hopeless()) == (37, False)
    loop.backward(20, math.inf)
    assert loop.skips.are_hopeless()
    loop.step()
    assert (loop.skips.seconds, loop.skips.are_hopeless()) == (0, False)


@pytest.mark.parametrize(("loss", "is_hopeless"), [(math.nan, True), (9.0, False), (None, False)])
def test_loop_that_skips_the_backward_pass_is_given_up_only_for_a_recorded_nan(loss, is_hopeless):
    loop = Loop()
    loop.wait(60, lambda: loop.watchdog.on_iteration(loss))
    assert (loop.skips.seconds, loop.skips.are_hopeless()) == (57, is_hopeless)


def test_evaluation_in_the_middle_of_a_step_that_overflowed_does_not_count():
    loop = Loop()
    loop.backward(4, math.inf)
    with torch.no_grad():
        loop.wait(500, lambda: loop.watchdog.on_iteration(math.nan))
    loop.backward(2, math.inf)
    assert (loop.skips.seconds, loop.skips.are_hopeless()) == (5, False)


def test_evaluation_with_gradients_does_not_count():
    loop = Loop()
    loop.model.eval()
    loop.backward(100, math.inf)
    assert (loop.skips.seconds, loop.skips.are_hopeless()) == (0, False)


@pytest.mark.parametrize(
    ("step_s", "num_steps", "value"),
    [(10, 3, math.inf), (10, 0, math.inf), (1, 3, 1.0)],
    ids=["a scaler seeks its scale", "before the first step", "a far larger batch"],
)
def test_correct_loop_is_not_given_up(step_s, num_steps, value):
    loop = Loop(step_s, num_steps)
    loop.backward(320, value)
    assert loop.skips.seconds > 200
    assert not loop.skips.are_hopeless()


def test_long_accumulation_is_recognized_also_after_an_evaluation():
    loop = Loop(step_s=2)
    loop.wait(20)
    loop.model.zero_grad()
    loop.backward(100)
    assert loop.skips.is_accumulating


@pytest.mark.parametrize(
    ("set_to_none", "value"),
    [(True, 1.0), (True, math.inf), (False, math.inf)],
    ids=["a guard against spikes", "a scaler", "a scaler with gradients zeroed in place"],
)
def test_skipped_steps_of_several_batches_are_no_accumulation(set_to_none, value):
    loop = Loop()
    for _ in range(12):
        loop.model.zero_grad(set_to_none)
        loop.backward(3, value)
    assert (loop.skips.seconds, loop.skips.is_accumulating) == (33, False)
