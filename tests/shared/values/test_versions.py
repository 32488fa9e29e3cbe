"""The digests of published copies, which stores keep and peers compare."""

import hashlib

import pytest
import xxhash

from decoupled_diloco.kernels import bytes_of
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import DIGEST_BYTES, SLAB, DigestKind, Version, copy_digest
from tests.support.kernels import randn


@pytest.mark.parametrize("length", [0, 1, SLAB, SLAB + 1])
def test_digests_follow_their_definition_and_show_their_kind(length):
    data = bytes_of(randn(length))
    slabs = b"".join(xxhash.xxh3_128_digest(x) for x in (data[: 1 << 20], data[1 << 20 :]) if x)
    expected = {
        DigestKind.XXH3: xxhash.xxh3_128_digest(slabs) + b"xxh3-128/slabs/1",
        DigestKind.SHA256: hashlib.sha256(data).digest(),
    }
    for kind in DigestKind:
        digest = copy_digest(data, kind)
        assert (digest, len(digest), DigestKind.of(digest)) == (expected[kind], DIGEST_BYTES, kind)


@pytest.mark.parametrize("kind", DigestKind)
def test_a_state_recognizes_its_version_in_either_kind(kind):
    vector = randn(SLAB + 1)
    version = Version(1, 2, copy_digest(bytes_of(vector), kind))
    assert FragmentState.seeded(vector).is_version(version)
    vector[-1] *= -1
    assert not FragmentState.seeded(vector).is_version(version)
