"""Takes a fixed sample of each outer gradient, from which pushes are compared at little cost."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Final

import numpy as np

from decoupled_diloco.codecs.base import BLOCK_SIZES
from decoupled_diloco.kernels import Coded, Floats, Sum
from synchronizer_server.core.peers import Bearing

_RUN: Final = max(BLOCK_SIZES)
"""Consecutive elements that are sampled together. They are whole blocks of every codec."""

_MAX_RUNS: Final = 8


@functools.lru_cache(maxsize=4096)
def _starts(num_elements: int) -> tuple[int, ...]:
    count = -(-num_elements // _RUN)
    places = {(2 * i + 1) * count // (2 * _MAX_RUNS) for i in range(_MAX_RUNS)}
    return tuple(_RUN * x for x in sorted(places))


def sample_size(num_elements: int) -> int:
    """Returns the length of the sample of a whole fragment."""
    return sum(min(_RUN, num_elements - x) for x in _starts(num_elements))


def sample_of(vector: Coded, start: int, num_elements: int) -> Floats:
    """Returns the sampled elements that lie in a vector, fp32 [at most 8,192].

    The samples of a fragment's ranges, one after the other, equal that of the whole fragment.

    Args:
        vector: a whole fragment, or a range of it.
        start: where the vector begins in its fragment.
        num_elements: the length of the fragment.
    """
    own = [x - start for x in _starts(num_elements) if 0 <= x - start < len(vector)]
    runs = [vector.within(x, min(x + _RUN, len(vector))) for x in own]
    if not runs:
        return np.empty(0, np.float32)
    buffers = vector.buffers._replace(
        scales=memoryview(b"".join(x.buffers.scales for x in runs)),
        codes=memoryview(b"".join(x.buffers.codes for x in runs)),
    )
    return Sum(Coded(sum(map(len, runs)), buffers)).dense()


def compare(samples: Sequence[Floats]) -> list[Bearing]:
    """Compares each of a round's samples with the others, in time linear in their number.

    Args:
        samples: at least two of one length, finite and not zero.
    """
    units = np.stack(samples).astype(np.float64)
    norms = np.sqrt(np.einsum("ij,ij->i", units, units))
    units /= norms[:, None]
    num_peers = len(samples) - 1
    own = np.einsum("ij,j->i", units, units.sum(axis=0)) - 1
    others = (own.sum() - 2 * own) / max(num_peers * (num_peers - 1), 1)
    rows = zip(norms.tolist(), (own / num_peers).tolist(), others.tolist(), strict=True)
    return [Bearing(*row) for row in rows]
