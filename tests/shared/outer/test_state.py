"""Published copy, residual and momentum of a fragment, and the update that moves them."""

import math

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from tests.support.kernels import randn

BF16, FP32 = get_codec("bf16"), get_codec("fp32")
OUTER = OuterSettings(learning_rate=0.8, momentum=0.4, nesterov=True)


def step_of(gradient, optimizer, codec) -> OuterStep:
    payload = FP32.encode(np.float32(gradient))
    return OuterStep(gradient=payload, gradient_codec=FP32, optimizer=optimizer, update_codec=codec)


def advance(state, gradient, optimizer, codec):
    after, update, is_taken = step_of(gradient, optimizer, codec).apply(state)
    assert is_taken
    return after, update


def apply_update(published, payload, codec):
    return published + codec.decode(payload, len(published))


def copies(state: FragmentState) -> list[np.ndarray]:
    return [vector.copy() for vector in state.named().values()]


@pytest.mark.parametrize("codec_name", ["bf16", "fp32", "int8", "int4/32", "e3m0"])
def test_learners_hold_the_published_copy_bit_for_bit(codec_name: str) -> None:
    """Over 50 updates, with one plain add at the learner; also for one that starts midway."""
    codec = get_codec(codec_name)
    state = FragmentState.seeded(randn(501, seed=0))
    learner, late_learner = state.published.copy(), None
    for t in range(50):
        merged = randn(501, seed=t + 1) * 10.0 ** ((t % 9) - 7)
        state, payload = advance(state, merged, OUTER, codec)
        learner = learner + codec.decode(bytes(payload), 501)
        if late_learner is not None:
            late_learner = apply_update(late_learner, payload, codec)
        elif t == 20:
            late_learner = state.published.copy()
        assert np.array_equal(learner.view(np.int32), state.published.view(np.int32))
    assert late_learner is not None
    assert np.array_equal(late_learner.view(np.int32), state.published.view(np.int32))


def test_residual_carries_what_the_codec_lost() -> None:
    """Published + residual follows the fp32 trajectory without a codec; what is published stays
    within one rounding of an update, where forgetting the residual would drift away."""
    state = FragmentState.seeded(randn(301, seed=0))
    exact, momentum = state.published.copy(), state.momentum.copy()
    forgetful = state.published.copy()
    for t in range(200):
        merged = randn(301, seed=7) * 0.01 + randn(301, seed=t + 1) * 0.001
        momentum = OUTER.momentum * momentum + merged
        exact = exact - OUTER.learning_rate * (merged + OUTER.momentum * momentum)
        forgetful = apply_update(forgetful, BF16.encode(-OUTER.learning_rate * merged), BF16)
        state, _ = advance(state, merged, OUTER, BF16)
        np.testing.assert_allclose(state.published + state.residual, exact, rtol=1e-5, atol=1e-4)
        assert np.array_equal(state.momentum, momentum)
    assert abs(state.published - exact).max() < 3e-4
    assert abs(state.residual).max() < 3e-4


def test_small_updates_are_not_lost_to_the_codec() -> None:
    """A step far below the codec's resolution of the last one still arrives, within few rounds."""
    state = FragmentState.seeded(np.zeros(1, np.float32))
    plain = OuterSettings(learning_rate=1.0, momentum=0.0, nesterov=False)
    state, _ = advance(state, np.float32([-1.001]), plain, BF16)
    assert state.published.item() != pytest.approx(1.001, abs=1e-4)
    state, _ = advance(state, np.float32([0.0]), plain, BF16)
    assert state.published.item() == pytest.approx(1.001, abs=1e-5)


def test_a_commit_that_fails_leaves_the_state_as_it_was() -> None:
    """Nothing of the old state, nor the merged outer gradient, is changed by advance."""
    state, _ = advance(FragmentState.seeded(randn(40, seed=0)), randn(40, seed=1), OUTER, BF16)
    before, merged = copies(state), randn(40, seed=2)
    advanced, payload = advance(state, merged, OUTER, BF16)
    for tensor in (advanced.published, advanced.residual, advanced.momentum):
        tensor.fill(math.nan)
    assert all(map(np.array_equal, before, copies(state)))
    assert np.array_equal(merged, randn(40, seed=2))
    assert bytes(advance(state, merged, OUTER, BF16)[1]) == bytes(payload), "and is repeatable"


def test_a_seeded_state_needs_only_its_published_copy() -> None:
    state = FragmentState.seeded(np.ones(3, np.float32))
    assert {name: x.tolist() for name, x in state.essential().items()} == {"published": [1, 1, 1]}
    assert not state.residual.any()
    assert not state.momentum.any()
    assert len(advance(state, np.ones(3), OUTER, BF16)[0].essential()) == 3


def test_denormals_are_kept() -> None:
    """Flushing them to zero on one side alone would part the copies."""
    tiny = np.float32([1e-40, -1e-44, 2e-39])
    plain = OuterSettings(learning_rate=1.0, momentum=0.0, nesterov=False)
    state, payload = advance(FragmentState.seeded(np.zeros(3, np.float32)), -tiny, plain, BF16)
    assert (state.published != 0).tolist() == [True, False, True]
    assert np.array_equal(state.published + state.residual, tiny)
    assert np.array_equal(apply_update(np.zeros(3, np.float32), payload, BF16), state.published)


@pytest.mark.parametrize("step", [3e38, math.inf, math.nan])
def test_a_step_to_infinity_is_refused(step: float) -> None:
    """The copy that learners hold is never poisoned, and the state before still serves."""
    state = FragmentState.seeded(np.float32([1.0, -3e38]))
    before = copies(state)
    after, update, is_taken = step_of([0.5, step], OUTER, BF16).apply(state)
    assert not is_taken
    assert BF16.decode(update, 2).tolist() == [0, 0]
    assert all(map(np.array_equal, before, copies(state)))
    assert all(map(np.array_equal, before, copies(after)))
