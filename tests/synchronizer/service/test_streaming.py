"""Slab-wise processing matches whole-vector results bit for bit, without whole-vector copies."""

import math

import numpy as np
import pytest
import torch

from decoupled_diloco import memory
from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Role, Strategy, TensorSpec, build_layout
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import SLAB, Version
from learner_client.sync.carrier import outer_gradient
from synchronizer_server.fragments.merger import Merger, ValidatedGradient, difference
from tests.support.run_settings import paper_settings

SHAPES = [(37,), (1, SLAB + 5), (71, 2051)]
LAYOUT = build_layout(
    [
        TensorSpec(name=f"t{i}", shape=x, dtype="float32", role=Role.BODY)
        for i, x in enumerate(2 * SHAPES)
    ],
    strategy=Strategy.BALANCED,
    num_fragments=2,
    overlap=1,
)
N = LAYOUT.fragments[0].num_elements
BASE, NOW, LOCAL = torch.randn(3, N, generator=torch.Generator().manual_seed(0)).numpy()


def new_states(**settings) -> Merger:
    return Merger(LAYOUT, paper_settings(run_id="slabs", **settings), 1)


def stage(states, vector, name="fp32"):
    return states.decode(name, get_codec(name).encode(vector), 0)


def gradient():
    return outer_gradient(torch.from_numpy(BASE), torch.from_numpy(LOCAL))


@pytest.mark.parametrize("name", codec_names())
def test_a_codec_gives_the_same_bits_in_any_parts(name):
    codec, lost = get_codec(name), np.empty(N, dtype=np.float32)
    payload = codec.encode(gradient(), residual=lost)
    assert bytes(payload) == bytes(codec.encode(BASE - LOCAL))
    parts = np.split(BASE - LOCAL, range(SLAB // 2, N, SLAB // 2))
    whole = np.concatenate([codec.decode(codec.encode(x), len(x)) for x in parts])
    assert np.array_equal(lost, BASE - LOCAL - whole)
    assert np.array_equal(codec.decode(payload, N), whole)


@pytest.mark.parametrize("name", ["bf16", "bf16+zstd", "int4"])
def test_no_whole_vector_is_made_from_learner_to_merge_except_to_rebase(name, monkeypatch):
    states, sizes, empty = new_states(), [], memory.empty

    def recording(num_elements, dtype):
        sizes.append(num_elements * np.dtype(dtype).itemsize)
        return empty(num_elements, dtype)

    monkeypatch.setattr(memory, "empty", recording)
    staged, _ = stage(states, gradient(), name)
    states.add(1, 0, staged, 1.0)
    assert max(sizes) < 4 * N
    states.add(1, 0, staged, 1.0, shift=NOW)
    assert sum(size >= 4 * N for size in sizes) == 1


@pytest.mark.parametrize("granularity", ["tensor", "row", "fragment"])
def test_the_sum_of_payloads_is_that_of_whole_vectors(granularity):
    states = new_states(granularity=granularity)
    states.add(1, 0, stage(states, BASE, "bf16")[0], 1.5)
    states.add(1, 0, stage(states, LOCAL)[0], 0.7, shift=NOW)
    streamed = states.take_sum(1).dense()
    states.add(1, 0, ValidatedGradient(torch.from_numpy(BASE).bfloat16().float().numpy()), 1.5)
    states.add(1, 0, ValidatedGradient(LOCAL + NOW), 0.7)
    assert np.array_equal(streamed, states.take_sum(1).dense())


def test_an_outer_gradient_moves_to_a_newer_base_wherever_it_is_summed():
    """v = base - local becomes now - local, as if the learner had applied the update."""
    states, other = new_states(), new_states()
    published = (Version(1, 0, b""), FragmentState.seeded(NOW))
    staged, _ = stage(other, BASE - LOCAL)
    states.add(1, 0, staged, 1.0, shift=difference(NOW, BASE))
    other.add(1, 0, staged, 1.0, shift=NOW - BASE)
    summed = other.take_sum(1).dense()
    assert np.allclose(summed, NOW - LOCAL, atol=1e-5)
    here = states.merge(1, 0, *published).update.result
    assert states.merge(1, 0, *published, gradient=summed).update.result == here


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e20])
def test_the_norm_of_a_payload_is_accurate_at_any_scale(scale):
    expected = float(np.linalg.norm((BASE * scale).astype(np.float64)))
    assert stage(new_states(max_outer_gradient_norm=1e24), BASE * scale)[1] == pytest.approx(
        expected, rel=1e-6, abs=0
    )


@pytest.mark.parametrize("position", [0, SLAB + 40, N - 1])
@pytest.mark.parametrize("value", [math.nan, -math.inf, 1e30])
def test_one_bad_value_in_any_slab_refuses_the_push(position, value):
    vector = BASE.copy()
    vector[position] = value
    with pytest.raises(DilocoError) as caught:
        stage(new_states(), vector)
    assert caught.value.reason is (Reason.NORM_BOUND if value > 0 else Reason.NON_FINITE)
