"""The blockwise codecs against a reference that takes one element at a time."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import UsageError
from diloco_fleet.planning.model import CODEC_BITS
from tests.support.codec_kit import gradient, through

SIZES = {"int8": range(128), "int4": range(8), "e3m0": (0, 1, 2, 4, 8, 16, 32, 64)}
each_format = pytest.mark.parametrize("name", SIZES)


@each_format
@given(st.lists(st.floats(-1, 1, width=32), max_size=40), st.integers(-140, 120))
def test_every_element_becomes_exactly_the_nearest_level_of_its_block(name, values, exponent):
    vector = np.float32([x * 2.0**exponent for x in values])
    for at, found in enumerate(through(f"{name}/16", vector).tolist()):
        largest = torch.from_numpy(vector[at - at % 16 :][:16]).abs().max()
        scale = max(float((largest / max(SIZES[name])).bfloat16()), 2.0**-126)
        levels = [sign * size * scale for size in SIZES[name] for sign in (1, -1)]
        assert found in levels
        value = float(vector[at])
        assert abs(found - value) <= min(abs(x - value) for x in levels) + 2e-5 * scale


@each_format
def test_the_largest_of_a_block_keeps_its_sign_and_size_however_its_scale_rounds(name):
    vector = np.linspace(1, 2, 20_000, dtype=np.float32).repeat(16)
    vector[::2] *= -1
    assert np.allclose(through(f"{name}/16", vector), vector, rtol=1 / 256, atol=0)


@pytest.mark.parametrize(
    ("name", "values", "written"),
    [
        ("int8/16", [127, -1, 2], "803f7fff02" + "00" * 13),
        ("int4/16", [14, -2, 0, 0, 0, 0, 0, 0, -14], "00401f87" + "88" * 6),
        ("e3m0/16", [64, -1, 8], "803f8f878c" + "88" * 5),
    ],
)
def test_the_bytes_on_the_wire_stay_as_they_are(name, values, written):
    assert get_codec(name).encode(np.float32(values)).hex() == written
    assert get_codec(name).decode(bytes.fromhex(written), len(values)).tolist() == values


@each_format
@pytest.mark.parametrize("num_elements", [0, 1, 129, 300_001])
def test_neither_packing_nor_the_length_changes_what_becomes_of_a_block(name, num_elements):
    vector = gradient(num_elements)
    in_parts = np.concatenate(
        [through(name, x) for x in np.split(vector, range(12_800, num_elements, 12_800))]
    )
    assert np.array_equal(through(f"{name}+zstd", vector), in_parts)
    assert np.array_equal(vector, gradient(num_elements))


@each_format
@pytest.mark.parametrize("wrong", [math.nan, math.inf, -math.inf])
def test_divergence_is_not_hidden_from_the_synchronizer(name, wrong):
    vector = gradient(256)
    vector[200] = wrong
    assert np.isfinite(through(name, vector)).tolist() == [True] * 128 + [False] * 128


@pytest.mark.parametrize("name", [x for x in CODEC_BITS if not get_codec(x).is_packed])
def test_the_simulator_knows_the_true_sizes(name):
    assert 8 * len(get_codec(name).encode(gradient(1024))) == 1024 * CODEC_BITS[name]


def test_packed_int4_takes_less_than_nine_tenths_of_a_byte_both_ways():
    assert 2 * len(get_codec("int4+zstd").encode(gradient(200_000))) <= 0.9 * 200_000


def test_with_feedback_the_errors_of_many_pushes_do_not_add_up():
    residual, error = np.zeros((2, 1000), dtype=np.float32)
    for seed in range(50):
        sent = gradient(1000, seed) + residual
        get_codec("int4").encode(sent, residual=residual)
        error = error + gradient(1000, seed) - through("int4", sent)
    assert np.linalg.norm(error) < 0.15 * np.linalg.norm(gradient(1000))


def test_unknown_block_size_lists_the_valid_ones():
    with pytest.raises(UsageError, match="blocks of 16, 32, 64, 256"):
        get_codec("int4/100")


@pytest.mark.parametrize("packing", ["", "+zstd"])
def test_a_block_size_does_not_make_the_hint_name_another_format(packing):
    with pytest.raises(UsageError) as caught:
        get_codec(f"int4/128{packing}")
    assert f"did you mean 'int4{packing}'" in caught.value.message
