"""The sample of a push has the same elements for every codec and any number of shards."""

import numpy as np
import pytest

from decoupled_diloco.codecs import get_codec
from decoupled_diloco.kernels import Sum
from synchronizer_server.merge.samples import coded_sample_of, decode_sample, sample_of


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int8/16", "int4", "e3m0/1024", "int2"])
@pytest.mark.parametrize("size", [3, 1025, 8192, 20_480, 100_003])
def test_sample_is_a_fixed_part_of_the_decoded_push(codec, size):
    def coded(name, values):
        return get_codec(name).view(get_codec(name).encode(values), size)

    def sampled(name, vector, start=0):
        data, layout = sample_of(vector, start, size), get_codec(name).format
        assert decode_sample(data + b".", layout, start, len(vector), size) is None
        return decode_sample(data, layout, start, len(vector), size)

    places = sampled("fp32", coded("fp32", np.arange(size, dtype=np.float32))).astype(int)
    assert len(set(places)) == len(places) == min(size, 8192)
    push = coded(codec, np.random.default_rng(0).standard_normal(size, dtype=np.float32))
    expected = Sum(push).dense()[places]
    assert np.array_equal(sampled(codec, push), expected)
    assert np.array_equal(Sum(coded_sample_of(push)).dense(), expected)
    ranges = [sampled(codec, push.within(x, min(x + 4096, size)), x) for x in range(0, size, 4096)]
    assert np.array_equal(np.concatenate(ranges), expected)
