"""A payload does not depend on the parts in which it was encoded."""

import itertools

import numpy as np
import pytest

from decoupled_diloco.codecs import codec_names, cut_payload, get_codec, join_payloads
from decoupled_diloco.values.versions import SLAB

VECTOR = np.random.default_rng(0).standard_normal(3 * SLAB + 77, dtype=np.float32)
SPANS = list(itertools.pairwise([0, SLAB, 3 * SLAB, len(VECTOR)]))


@pytest.mark.parametrize("name", [*codec_names(), "int4/1024+zstd"])
def test_joined_parts_are_the_whole_payload_and_cutting_it_gives_them_back(name):
    codec = get_codec(name)
    parts = [(codec.encode(VECTOR[a:b]), b - a) for a, b in SPANS]
    whole = codec.encode(VECTOR)
    assert bytes(join_payloads(codec, parts, compress=True)) == bytes(whole)
    vector = codec.view(whole, len(VECTOR))
    cut = [cut_payload(codec, vector.within(a, b), compress=True) for a, b in SPANS]
    assert list(map(bytes, cut)) == [bytes(payload) for payload, _ in parts]
