"""int2 takes about two bits per element whatever their distribution, and bounds their error."""

import hashlib
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.codecs import get_codec, zstd
from diloco_fleet.planning.model import CODEC_BITS
from tests.support.codec_kit import through
from tests.support.kernels import portable, randn

INT2 = get_codec("int2")
SIZE = 1 << 17
DISTRIBUTIONS = {
    "normal": lambda rng: rng.standard_normal(SIZE),
    "laplace": lambda rng: rng.laplace(size=SIZE),
    "uniform": lambda rng: rng.uniform(-1, 1, SIZE),
    "cauchy": lambda rng: rng.standard_cauchy(SIZE),
    "sparse": lambda rng: rng.standard_normal(SIZE) * (rng.random(SIZE) < 0.05),
    "uneven rows": lambda rng: rng.normal(0, rng.lognormal(0, 3, SIZE // 64).repeat(64)),
}


@given(st.lists(st.floats(-1, 1, width=32), min_size=1, max_size=16), st.integers(-140, 120))
def test_every_element_becomes_the_nearest_multiple_of_the_documented_scale(values, exponent):
    vector = np.float32([x * 2.0**exponent for x in values])
    sizes = [abs(x) for x in vector.tolist()]
    wanted = max(min(1.375 * sum(sizes) / 16, max(sizes)), max(sizes) / 7, 2.0**-126)
    payload = get_codec("int2/16").encode(vector)
    scale = np.frombuffer(bytes(2) + payload[:2], np.float32).item()
    assert scale == pytest.approx(wanted, rel=1 / 255, abs=0)
    for value, found in zip(vector.tolist(), through("int2/16", vector).tolist(), strict=True):
        assert (found / scale).is_integer()
        assert abs(found - value) <= 0.50001 * scale


@pytest.mark.parametrize("name", DISTRIBUTIONS)
def test_size_and_error_hold_for_any_distribution(name):
    vector = DISTRIBUTIONS[name](np.random.default_rng(0)).astype(np.float32)
    assert 2 * len(INT2.encode(vector)) <= 0.56 * SIZE
    assert np.linalg.norm(through("int2", vector) - vector) <= 0.35 * np.linalg.norm(vector)


def test_planning_and_the_simulator_know_the_typical_size():
    assert 8 * INT2.planned_bytes(SIZE) == CODEC_BITS["int2"] * SIZE
    assert len(INT2.encode(randn(SIZE))) == pytest.approx(INT2.planned_bytes(SIZE), rel=0.01)


@pytest.mark.parametrize("size", [0.0, 1e-30, 0.3, np.finfo(np.float32).max])
def test_equal_magnitudes_are_kept(size):
    vector = np.copysign(np.float32(size), randn(256))
    assert np.allclose(through("int2", vector), vector, rtol=1 / 256, atol=0)


@pytest.mark.parametrize("wrong", [math.nan, math.inf, -math.inf])
def test_a_block_with_a_value_that_is_not_finite_decodes_to_nothing_finite(wrong):
    vector = randn(256)
    vector[200] = wrong
    assert np.isfinite(through("int2", vector)).tolist() == [True] * 128 + [False] * 128


def test_the_residual_stays_bounded_when_the_same_vector_is_fed_back():
    vector, residual = randn(4096), np.zeros(4096, np.float32)
    for _ in range(200):
        INT2.encode(vector + residual, residual=residual)
        assert np.linalg.norm(residual) < 0.4 * np.linalg.norm(vector)


def test_the_levels_stay_as_they_are():
    """A restart encodes each logged update again, so other levels would break stored runs."""
    stored = INT2.encode(portable(300_001, seed=0), compress=False)
    assert hashlib.sha256(stored).hexdigest()[:16] == "3cd0b38f82b1be74"


def test_it_is_entropy_coded_on_the_fastest_link():
    assert zstd.saves_time(INT2.format, 0.0)
