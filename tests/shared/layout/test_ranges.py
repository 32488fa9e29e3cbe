"""How fragments are cut into the ranges of shards."""

from itertools import pairwise

import pytest

from decoupled_diloco.layout import Share, Strategy, TensorSpec, build_layout
from decoupled_diloco.layout.ranges import cut_fragment
from decoupled_diloco.values.versions import SLAB


@pytest.mark.parametrize("num_shards", [1, 2, 3, 7, 256])
@pytest.mark.parametrize("size", [1, SLAB, SLAB + 1, 7 * SLAB - 1, 1000 * SLAB + 5])
def test_ranges_are_whole_slabs_that_cover_the_fragment_evenly(size, num_shards):
    ranges = cut_fragment(5, size, num_shards)
    assert (ranges[0].start, ranges[-1].stop) == (0, size)
    assert all(a.stop == b.start and a.stop % SLAB == 0 for a, b in pairwise(ranges))
    assert len({x.shard for x in ranges}) == len(ranges) == min(num_shards, -(-size // SLAB))
    slabs = [-(-x.num_elements // SLAB) for x in ranges]
    assert 1 <= min(slabs) >= max(slabs) - 1


def test_ranges_stay_as_stored_runs_have_them():
    expected = [(1, 0, SLAB), (2, SLAB, 3 * SLAB), (0, 3 * SLAB, 4 * SLAB + 9)]
    assert list(cut_fragment(4, 4 * SLAB + 9, 3)) == expected


def test_slabs_that_are_left_over_even_out_across_fragments():
    tensors = [TensorSpec(name=str(i), shape=(5 * SLAB,), dtype="float32") for i in range(24)]
    layout = build_layout(tensors, strategy=Strategy.BALANCED, num_fragments=24, overlap=2)
    assert {Share(shard, 4).num_parameters(layout) for shard in range(4)} == {30 * SLAB}
