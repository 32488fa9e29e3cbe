"""The sample of a push has the same elements for every codec and any number of shards."""

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Sum
from synchronizer_server.merge.samples import sample_of, sample_size


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8/16", "int4", "e3m0/1024", "int2"])
@pytest.mark.parametrize("size", [3, 1025, 8192, 100_003])
def test_sample_is_a_fixed_part_of_the_decoded_push(codec, size):
    def coded(name, values):
        return get_codec(name).view(get_codec(name).encode(values), size)

    places = sample_of(coded("fp32", np.arange(size, dtype=np.float32)), 0, size).astype(int)
    assert len(set(places)) == sample_size(size) == min(size, 8192)
    push = coded(codec, np.random.default_rng(0).standard_normal(size, dtype=np.float32))
    expected = Sum(push).dense()[places]
    assert np.array_equal(sample_of(push, 0, size), expected)
    ranges = [sample_of(push.within(x, min(x + 4096, size)), x, size) for x in range(0, size, 4096)]
    assert np.array_equal(np.concatenate(ranges), expected)
