"""Weight of a contribution: tokens^2 / steps, and counters that cannot be true."""

from dataclasses import replace
from fractions import Fraction

import pytest
from hypothesis import given
from hypothesis import strategies as st

from synchronizer_server.core.effects import AcceptPush
from synchronizer_server.core.events import PushOpened, PushStaged
from synchronizer_server.core.weights import (
    MAX_STEPS,
    MAX_TOKENS,
    contribution_weight,
    weight_of,
    why_impossible,
)
from tests.support.core.script import Script, only, settings


@given(st.integers(0, MAX_TOKENS), st.integers(1, MAX_STEPS))
def test_is_the_exact_quotient_rounded_once(num_tokens: int, num_steps: int) -> None:
    exact = Fraction(num_tokens) ** 2 / num_steps
    assert contribution_weight(num_tokens, num_steps) == float(exact)


def test_values_of_the_paper() -> None:
    """Half the batch at the same steps weighs a quarter; half the span at the same batch a half."""
    whole = contribution_weight(22 * 1024, 22)
    assert whole == 1024**2 * 22
    assert contribution_weight(22 * 512, 22) == whole / 4
    assert contribution_weight(11 * 1024, 11) == whole / 2


def test_no_tokens_weigh_nothing() -> None:
    assert contribution_weight(0, 5) == 0.0


@pytest.mark.parametrize(
    ("num_tokens", "num_steps"),
    [
        (10, 0),
        (10, -1),
        (-1, 1),
        (MAX_TOKENS + 1, 1),
        (10, MAX_STEPS + 1),
        (True, 1),
        (10, True),
        (10.0, 1),
        (float("nan"), 1),
        (10, float("inf")),
    ],
)
def test_impossible_counters_are_refused(num_tokens: int, num_steps: int) -> None:
    """A broken or hostile learner cannot buy weight, divide by zero or make it infinite."""
    assert "expected an integer" in why_impossible(num_tokens, num_steps)


@pytest.mark.parametrize(("weighting", "share"), [("paper", 0.1), ("tokens", 0.25)])
def test_the_say_of_a_learner_with_a_quarter_of_the_tokens(weighting, share):
    script = Script(settings(num_learners=2, weighting=weighting)).warm("a", "b")
    script.report("a", "b")
    effects = script.push("a", tokens=60) + script.push("b", tokens=20)
    large, small = (x.weight for x in only(effects, AcceptPush))
    assert small / (large + small) == share


@pytest.mark.parametrize(("num_syncs", "expected"), [(1, 120), (2, 120), (4, 120), (16, 60)])
def test_the_work_of_several_syncs_weighs_as_one_and_fades_with_age(num_syncs, expected):
    counters = 12 * num_syncs, 120 * num_syncs, 12 * num_syncs
    push = PushOpened(None, 1, None, *counters, num_missed=num_syncs - 1)
    assert weight_of(push, "tokens") == expected


@pytest.mark.parametrize("names", ["ab", "abcd"])
def test_a_late_push_does_not_make_its_site_seem_larger(names):
    """Otherwise the fleet would seem to have lost most of its tokens whenever that site is away."""
    script = Script(settings(num_learners=len(names))).warm(*names)
    script.report(*names)
    state = script.core.state
    for name in names:
        state.account.of(name).num_averaged = 0
    late = replace(script.header("a", tokens=40, num_steps=4), num_missed=3)
    script.feed(late)
    script.feed(PushStaged(key=late.key, norm=1.0))
    for name in names[1:]:
        script.push(name, tokens=10)
    script.merged(late.key.global_step)
    sizes = {state.account.of(name).tokens_per_sync for name in names}
    assert sizes == {10 * state.settings.sync_interval}
