"""Takes a fixed sample of each outer gradient, from which pushes are compared at little cost."""

import functools
import math
from collections.abc import Sequence
from typing import Final

import numpy as np

from decoupled_diloco.codecs.base import BLOCK_SIZES
from decoupled_diloco.kernels import Coded, Floats, Format, Sum
from synchronizer_server.core.health.peers import Bearing

_RUN: Final = max(BLOCK_SIZES)
"""Consecutive elements that are sampled together. They are whole blocks of every codec."""

_MAX_RUNS: Final = 8


@functools.lru_cache(maxsize=4096)
def _starts(num_elements: int) -> tuple[int, ...]:
    count = -(-num_elements // _RUN)
    positions = {(2 * i + 1) * count // (2 * _MAX_RUNS) for i in range(_MAX_RUNS)}
    return tuple(_RUN * x for x in sorted(positions))


def sample_of(vector: Coded, start: int, num_elements: int) -> bytes:
    """Returns the scales and codes of the sampled elements that lie in a vector, at most 8,192.

    The decoded samples of a fragment's ranges concatenate to the whole fragment's sample.

    Args:
        vector: a whole fragment, or a range of it.
        start: where the vector begins in its fragment.
        num_elements: the length of the fragment.
    """
    kind, block, scales, codes = vector.buffers
    _, of_scales, of_codes = _slices(Format(kind, block), start, len(vector), num_elements)
    return b"".join([scales[x] for x in of_scales] + [codes[x] for x in of_codes])


def coded_sample_of(fragment: Coded) -> Coded:
    """Returns `sample_of` a whole fragment as a vector, which is still in wire format."""
    size = len(fragment)
    layout = Format(fragment.buffers.kind, fragment.buffers.block)
    count, _, _ = _slices(layout, 0, size, size)
    return Coded.of(layout, count, memoryview(sample_of(fragment, 0, size)))


def decode_sample(
    data: bytes, layout: Format, start: int, length: int, num_elements: int
) -> Floats | None:
    """Decodes `sample_of` a vector of ``length`` elements; None if the data has another size."""
    count = _slices(layout, start, length, num_elements)[0]
    if len(data) != layout.num_bytes(count):
        return None
    if not count:
        return np.empty(0, np.float32)
    return Sum(Coded.of(layout, count, memoryview(data))).dense()


@functools.lru_cache(maxsize=4096)
def _slices(
    layout: Format, start: int, length: int, num_elements: int
) -> tuple[int, list[slice], list[slice]]:
    """Returns the number of sampled elements in a range, and where their scales and codes lie."""
    firsts = [x - start for x in _starts(num_elements) if 0 <= x - start < length]
    runs = [(x, min(x + _RUN, length)) for x in firsts]
    return (
        sum(stop - first for first, stop in runs),
        [slice(*map(layout.scale_bytes, x)) for x in runs],
        [slice(*map(layout.code_bytes, x)) for x in runs],
    )


def compare(samples: Sequence[Floats]) -> list[Bearing]:
    """Compares each of a round's samples with the others, in time linear in their number.

    Args:
        samples: at least two of one length, finite and not zero.
    """
    norms = []
    total = np.zeros(len(samples[0]))
    wide = np.empty_like(total)  # Squares of fp32 values may overflow or vanish.
    for sample in samples:
        wide[:] = sample
        norm = math.sqrt(wide @ wide)
        norms.append(norm)
        wide *= 1 / norm
        total += wide
    own = [float(x @ total) / norm - 1 for x, norm in zip(samples, norms, strict=True)]
    num_peers = len(samples) - 1
    both_ways = sum(own)
    num_pairs = max(num_peers * (num_peers - 1), 1)
    return [
        Bearing(norm, x / num_peers, (both_ways - 2 * x) / num_pairs)
        for norm, x in zip(norms, own, strict=True)
    ]
