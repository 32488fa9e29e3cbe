"""A site's sum stands for its pushes in the merge."""

import numpy as np
import pytest

from decoupled_diloco.codecs import codec_names, get_codec
from decoupled_diloco.kernels import Sum, Units
from synchronizer_server.merge.accumulate import Accumulator, MergeMethod, Summands, sum_of

UNITS = Units([300, 5, 700, 64])


def pushes(count):
    """Returns pushes whose units differ widely in length. None moves the last unit."""
    rng = np.random.default_rng(count)
    scales = rng.choice([1e-6, 1.0, 1e4], (count, 4)) * [1, 1, 1, 0]
    scales[0, 1] = 0
    sizes = [300, 5, 700, 64]
    vectors = [(rng.standard_normal(1069) * np.repeat(x, sizes)).astype(np.float32) for x in scales]
    return (
        vectors,
        rng.uniform(1, 50, count).tolist(),
        [Sum(x, units=UNITS).norms() for x in vectors],
    )


@pytest.mark.parametrize("method", MergeMethod)
@pytest.mark.parametrize("sites", [[4], [2, 3], [3, 1, 2]])
def test_merging_the_sums_of_sites_equals_merging_their_pushes(method, sites):
    vectors, weights, norms = pushes(sum(sites))
    direct, relayed, at = Accumulator(UNITS, method), Accumulator(UNITS, method), 0
    for push in zip(vectors, weights, strict=True):
        direct.add(*push)
    for count in sites:
        own, at = slice(at, at + count), at + count
        summands = Summands.of(weights[own], norms[own])
        total = sum_of(vectors[own], weights[own], norms[own], UNITS, method).dense()
        relayed.add(total, summands.weight, summands.norms, summands.weights)
    expected = direct.result().dense()
    errors = Sum(relayed.result().dense() - expected, units=UNITS).norms()
    assert (errors <= 1e-6 * Sum(expected, units=UNITS).norms()).all()


@pytest.mark.parametrize("method", MergeMethod)
@pytest.mark.parametrize("name", codec_names())
def test_no_codec_rounds_a_sum_beyond_its_bound(method, name):
    (vector, *_), _, (norms, *_) = pushes(3)
    total, codec = sum_of([vector] * 2, [1.0, 3.0], [norms] * 2, UNITS, method), get_codec(name)
    rounded = Sum(codec.decode(codec.encode(total), len(vector)), units=UNITS).norms()
    summands = Summands.of([1.0, 3.0], [norms] * 2)
    assert summands.may_have(rounded)
    assert not summands.may_have(3 * norms)
