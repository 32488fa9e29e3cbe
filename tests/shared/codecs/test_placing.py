"""A payload is assembled from chunks in any order."""

import random

import pytest

from decoupled_diloco.codecs import Stager, payload_digest
from decoupled_diloco.errors import DilocoError, Reason

UNIT = 64 * 1024
PAYLOAD = random.Random(0).randbytes(16 * UNIT)


def stager():
    return Stager(len(PAYLOAD), payload_digest(PAYLOAD), len(PAYLOAD))


@pytest.mark.parametrize("seed", range(20))
def test_overlapping_chunks_in_any_order_are_counted_once(seed):
    rng, staged, missing = random.Random(seed), stager(), set(range(16))
    while missing:
        assert not staged.is_whole
        start = rng.randrange(16)
        end = min(start + rng.randrange(4), 16)
        staged.insert(start * UNIT, PAYLOAD[start * UNIT : end * UNIT])
        missing -= set(range(start, end))
        assert staged.num_received == (16 - len(missing)) * UNIT
        assert staged.num_bytes == min(missing, default=16) * UNIT
    assert staged.is_whole
    assert staged.finish() == PAYLOAD


def test_hashed_bytes_cannot_be_changed():
    staged = stager()
    staged.insert(0, PAYLOAD[:UNIT])
    staged.insert(0, bytes(UNIT) + PAYLOAD[UNIT:])
    assert staged.finish() == PAYLOAD


def test_a_wrong_byte_beyond_a_gap_fails_the_digest():
    staged = stager()
    staged.insert(UNIT, PAYLOAD[UNIT:])
    staged.insert(2 * UNIT, bytes([PAYLOAD[2 * UNIT] ^ 1]))
    staged.insert(0, PAYLOAD[:UNIT])
    with pytest.raises(DilocoError) as caught:
        staged.finish()
    assert caught.value.reason is Reason.CORRUPT


@pytest.mark.parametrize(
    ("offset", "reason"), [(100, Reason.MALFORMED), (len(PAYLOAD), Reason.OVERSIZED)]
)
def test_too_many_gaps_and_bytes_past_the_end_are_refused(offset, reason):
    staged = stager()
    for at in range(2, 36, 2):
        staged.insert(at, b"x")
    with pytest.raises(DilocoError) as caught:
        staged.insert(offset, b"x")
    assert (caught.value.reason, staged.num_received) == (reason, 17)
