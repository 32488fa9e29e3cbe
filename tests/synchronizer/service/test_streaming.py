"""Slab-wise processing matches whole-vector results bit for bit, without whole-vector copies."""

from __future__ import annotations

import math

import pytest
import torch
from torch.overrides import TorchFunctionMode

from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.codecs.slabs import SLAB, part_of
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Role, Strategy, TensorSpec, build_layout
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import Version
from learner_client.sync.feedback import lost_by
from learner_client.sync.push_messages import outer_gradient
from synchronizer_server.fragments.merger import Merger
from decoupled_diloco.outer import FragmentState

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
BASE, NOW, LOCAL = torch.randn(3, N, generator=torch.Generator().manual_seed(0))


def new_states(**settings) -> Merger:
    return Merger(LAYOUT, RunSettings(run_id="slabs", **settings), 1)


def stage(states, vector, name="fp32"):
    return states.decode(name, get_codec(name).encode(vector), 0)


class Vectors(TorchFunctionMode):
    """Collects the addresses of the large fp32 buffers that torch returns."""

    def __init__(self):
        super().__init__()
        self.seen = set()

    def __torch_function__(self, function, _types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if getattr(result, "dtype", None) is torch.float32 and result.numel() >= N:
            self.seen.add(result.data_ptr())
        return result


@pytest.mark.parametrize("name", codec_names())
def test_a_codec_gives_the_same_bits_in_any_parts(name):
    codec, lazy = get_codec(name), outer_gradient(BASE, LOCAL)
    payload = codec.encode(lazy)
    assert bytes(payload) == bytes(codec.encode(BASE - LOCAL))
    whole = torch.cat(
        [codec.decode(codec.encode(x), len(x)) for x in (BASE - LOCAL).split(SLAB // 2)]
    )
    assert torch.equal(lost_by(name, lazy, payload), BASE - LOCAL - whole)
    view = codec.view(payload, N)
    for start, count in ((0, 1), (5, SLAB), (128, 256), (N - 131, 131)):
        assert torch.equal(part_of(view, start, count), whole[start : start + count])


@pytest.mark.parametrize("name", ["bf16", "bf16+zstd", "int4"])
def test_the_two_sums_are_the_only_whole_vectors_from_learner_to_merge(name):
    states = new_states()
    with Vectors() as vectors:
        staged, _ = stage(states, outer_gradient(BASE, LOCAL), name)
        assert not vectors.seen
        states.add(1, 0, staged, 1.0, NOW)
    assert len(vectors.seen) == 2


@pytest.mark.parametrize("granularity", ["tensor", "row", "fragment"])
def test_the_sum_of_payloads_is_that_of_whole_vectors(granularity, monkeypatch):
    states = new_states(granularity=granularity)
    states.add(1, 0, stage(states, BASE, "bf16")[0], 1.5, None)
    states.add(1, 0, stage(states, LOCAL)[0], 0.7, NOW)
    streamed = states.take_sum(1)
    monkeypatch.setattr("synchronizer_server.merge.units.SLAB", N)
    states.add(1, 0, BASE.bfloat16().float(), 1.5, None)
    states.add(1, 0, LOCAL + NOW, 0.7, None)
    assert torch.equal(streamed, states.take_sum(1))


def test_an_outer_gradient_moves_to_a_newer_base_wherever_it_is_summed():
    """v = base - local becomes now - local, as if the learner had applied the update."""
    states, other, version = new_states(), new_states(), Version(1, 0, b"")
    states.start([FragmentState.seeded(NOW)] * 2)
    staged, _ = stage(other, BASE - LOCAL)
    states.accumulate(1, 0, staged, 1.0, BASE)
    other.add(1, 0, staged, 1.0, NOW - BASE)
    gradient = other.take_sum(1)
    assert torch.allclose(gradient, NOW - LOCAL, atol=1e-5)
    here = states.merge(1, 0, version).update.result
    assert states.merge(1, 0, version, gradient=gradient).update.result == here


@pytest.mark.parametrize("scale", [0.0, 1e-30, 1.0, 1e20])
def test_the_norm_of_a_payload_is_accurate_at_any_scale(scale):
    expected = float((BASE * scale).double().norm())
    assert stage(new_states(max_outer_gradient_norm=1e24), BASE * scale)[1] == pytest.approx(
        expected, rel=1e-6, abs=0
    )


@pytest.mark.parametrize("position", [0, SLAB + 40, N - 1])
@pytest.mark.parametrize("value", [math.nan, -math.inf, 1e30])
def test_one_bad_value_in_any_slab_refuses_the_push(position, value):
    vector = BASE.clone()
    vector[position] = value
    with pytest.raises(DilocoError) as caught:
        stage(new_states(), vector)
    assert caught.value.reason is (Reason.NORM_BOUND if value > 0 else Reason.NON_FINITE)
