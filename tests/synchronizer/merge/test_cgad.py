"""CGAD: Adam on fresh pushes, the gate on stale ones, and a second moment that is stored."""

import io
import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from decoupled_diloco.layout import TensorSpec, layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.storage import fragment_files as files
from decoupled_diloco.values.versions import SLAB, Version
from learner_client.train.optimizer import UncompiledAdamW
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from tests.support.run_settings import paper_settings

SIZE, RATE = SLAB + 9, 0.01
RUN = paper_settings(
    outer_optimizer="cgad", outer_learning_rate=RATE, outer_momentum=0.9, merge="average",
    codec_up="fp32", codec_down="fp32", num_fragments=3,
)  # fmt: skip
LAYOUT = layout_in(RUN, [TensorSpec(name=x, shape=(SIZE,), dtype="float32") for x in "abc"])
PUSHES = np.random.default_rng(0).standard_normal((4, SIZE), dtype=np.float32)
SEED = FragmentState.seeded(np.zeros(SIZE, np.float32))


def merge(state, count, *pushes, run=RUN):
    """Takes merge number ``count`` of fragment 0. A push is a vector, a weight and an age."""
    merger = Merger(LAYOUT, run, 1)
    for vector, weight, age in pushes:
        merger.add(3 * count, 0, ValidatedGradient(vector), weight, age=age)
    return merger.merge(3 * count, 0, Version(1, 3 * count - 3, state.digest()), state)


def bits(state):
    return {name: vector.tobytes() for name, vector in state.all_named().items()}


@pytest.mark.parametrize("ages", [(0, 0, 0), (1, 8, 0)])
def test_the_gate_scales_both_gradient_and_step_of_adam(ages):
    state, expected = SEED, torch.zeros(SIZE)
    adam = UncompiledAdamW([expected], betas=(0.9, 0.95), weight_decay=0.0)
    for count, age in enumerate(ages, 1):
        fresh, stale = np.abs(PUSHES[0]), np.abs(PUSHES[count]) * count
        state = merge(state, count, (fresh, 1.0, 0), (stale, 3.0, age)).state
        gate = math.cos(math.pi * age / 64) ** 2 * math.exp(-0.2 * age)
        expected.grad = torch.from_numpy((fresh + 3 * gate * stale) / 4)
        adam.param_groups[0]["lr"] = RATE * (1 + 3 * gate) / 4
        adam.step()
        np.testing.assert_allclose(state.published, expected.numpy(), rtol=1e-5)


def test_age_counts_the_merges_of_the_fragment_that_a_base_has_missed():
    age_of = Merger(LAYOUT, RUN, 1).age_of
    assert [age_of(10, base) for base in (7, 4, 1, 0)] == [0, 1, 2, 3]
    assert [age_of(9, base) for base in (6, 3, 0)] == [0, 1, 2]


@pytest.mark.parametrize(("scale", "age", "is_skipped"), [(1.0, 32, False), (1e25, 0, True)])
def test_push_that_is_too_old_or_overflows_changes_nothing(scale, age, is_skipped):
    before = merge(SEED, 1, (PUSHES[0], 1.0, 0)).state
    merged = merge(before, 2, (scale * PUSHES[1], 1.0, age))
    assert (bits(merged.state), merged.is_skipped) == (bits(before), is_skipped)


def test_checkpoint_log_and_ranges_rebuild_the_second_moment():
    before = merge(SEED, 1, (PUSHES[0], 1.0, 0)).state
    merged, whole = merge(before, 2, (PUSHES[1], 1.0, 3)), FragmentState.empty(SIZE)
    for start, stop in ((0, SLAB), (SLAB, SIZE)):
        part = before.within(start, stop)
        data = b"".join(files.encode_checkpoint(part, "run", 0, merged.entry.base))
        read = files.read_checkpoint(io.BytesIO(data), len(data), files.checksum_of([data]))
        whole.put(start, read)
    entry = files.read_entry(io.BytesIO(merged.entry.header() + merged.entry.step.gradient))
    assert bits(entry.apply(whole)) == bits(merged.state)
    assert "second_moment" in bits(merged.state)


def test_a_run_can_change_to_cgad_and_back():
    nesterov = replace(RUN, outer_optimizer="nesterov")
    before = merge(SEED, 50, (PUSHES[0], 1.0, 0), run=nesterov).state
    after = merge(before, 51, (PUSHES[1], 1.0, 0)).state
    assert 0 < np.abs(after.published - before.published).max() < RATE
    assert not merge(after, 52, (PUSHES[2], 1.0, 0), run=nesterov).state.extra
