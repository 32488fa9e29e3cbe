"""Sums and norms over several slabs, with any number of threads."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Sum, Term, Units, backend, bytes_of, use_threads
from decoupled_diloco.outer import FragmentState, OuterSettings, OuterStep
from decoupled_diloco.values.versions import SLAB, copy_digest, digest_of_slabs
from tests.support.kernels import randn
from tests.support.properties import examples

SIZES = [1, 1000, SLAB - 1001, 5, SLAB + 300, 77]
"""The third unit ends with a slab, and the fifth crosses into another."""
LENGTH = sum(SIZES)


def dense_with_digest(total: Sum):
    vector = np.empty(len(total), np.float32)
    return vector, digest_of_slabs([total.write_to(vector)])


def everything(name: str) -> list[bytes]:
    codec, units = get_codec(name), Units(SIZES)
    first, second = randn(LENGTH, 1), codec.view(codec.encode(randn(LENGTH, 2)), LENGTH)
    factors = np.linspace(-1, 2, len(SIZES))
    total = Sum(first, Term(second, factors), units=units, scale=factors[::-1])
    residual = np.empty(LENGTH, dtype=np.float32)
    payload = codec.encode(total, residual=residual)
    optimizer = OuterSettings(learning_rate=0.7, momentum=0.9, nesterov=True)
    step = OuterStep(
        gradient=payload, gradient_codec=codec, optimizer=optimizer, update_codec=codec
    )
    state, update, is_taken = step.apply(
        FragmentState(published=first, residual=residual, momentum=total.dense())
    )
    assert is_taken
    arrays = Sum(second, units=units).norms(), total.norms(), residual, *state.named().values()
    arrays += dense_with_digest(total)
    return [bytes(x) for x in (payload, update, state.digest(), *arrays)]


@pytest.mark.parametrize("name", ["fp32", "bf16", "int8/1024", "int4", "e3m0/16"])
def test_no_result_depends_on_the_threads(name, monkeypatch):
    monkeypatch.setattr(backend, "_pools", {})
    expected = everything(name)
    for count in (2, 7):
        use_threads(count)
        assert everything(name) == expected


def test_a_sum_is_evaluated_in_fp32_from_left_to_right_with_a_factor_per_unit():
    a, b, c = (randn(LENGTH, seed) for seed in range(3))
    factors = np.linspace(0.1, 3, len(SIZES))
    spread = np.repeat(factors.astype(np.float32), SIZES)
    total = Sum(a, Term(b, factors), Term(c, -0.3), units=Units(SIZES), scale=1.7)
    expected = (a + spread * b + np.float32(-0.3) * c) * np.float32(1.7)
    vector, digest = dense_with_digest(total)
    assert vector.tobytes() == total.dense().tobytes() == expected.tobytes()
    assert digest == copy_digest(bytes_of(expected))
    parts = np.split(expected.astype(np.float64), np.cumsum(SIZES)[:-1])
    assert total.norms() == pytest.approx([np.linalg.norm(x) for x in parts], rel=1e-12)


@examples(60)
@given(
    st.integers(1, 3),
    st.one_of(st.integers(1, 50), st.sampled_from([4095, 4096, 8191, 8192, 8193, 20_000])),
    st.sampled_from([1.0, 1e-3, 1e-18, 1e-30, 1e-42, 1e18, 1e30]),
    st.integers(0, 2**31),
)
def test_norms_equal_the_sums_in_float64(rows, columns, scale, seed):
    """Accurate at any length and scale, where squares in fp32 would overflow or vanish."""
    vector = randn(rows * columns, seed) * np.float32(scale)
    expected = [math.hypot(*row) for row in vector.reshape(rows, columns).tolist()]
    found = Sum(vector, units=Units([columns] * rows)).norms()
    assert found == pytest.approx(expected, rel=1e-12, abs=0)


@pytest.mark.parametrize("name", ["int8", "int4", "int4/16"])
def test_norms_from_integer_levels_equal_those_of_the_decoded_vector(name):
    codec, units = get_codec(name), Units(SIZES)
    vector = Sum(codec.view(codec.encode(randn(LENGTH)), LENGTH), units=units)
    expected = Sum(vector.dense(), units=units).norms()
    assert vector.norms() == pytest.approx(expected, rel=1e-12, abs=0)


def test_the_norm_of_a_long_vector_is_accurate():
    """One fp32 sum over so many equal squares would be off by far more."""
    [norm] = Sum(np.full(3_000_001, 0.1, dtype=np.float32)).norms()
    assert norm == pytest.approx(float(np.float32(0.1)) * math.sqrt(3_000_001), rel=1e-9)


def test_zero_tiny_huge_and_infinite_units_each_get_their_own_norm():
    vector = np.array([0, 0, 3e-30, 4e-30, 3e30, 4e30, math.inf, 1, 3, 4], dtype=np.float32)
    found = Sum(vector, units=Units([2] * 5)).norms()
    assert found == pytest.approx([0, 5e-30, 5e30, math.inf, 5], rel=1e-6, abs=0)


def test_terms_of_different_lengths_are_refused():
    with pytest.raises(ValueError, match="24 bytes instead of 20"):
        Sum(randn(5), randn(6)).dense()
