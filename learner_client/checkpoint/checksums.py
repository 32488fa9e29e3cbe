"""Checksums that a tensor's own device computes, so that comparing tensors copies none of them.

A tensor is summed in portions, to bound the memory. A portion's checksum is the sum of its words,
each times a fixed odd factor, modulo 2**64. Integers add exactly in any order, so all devices
agree. It detects any change of one word, and misses a change of several with a probability of about
2**-32 at most.
"""

import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import torch
import xxhash
from torch import Tensor

from learner_client.core.progress import note_progress
from learner_client.model.devices import LateCopy
from learner_client.model.tensors import bytes_of, decoded, local_tensor

PORTION_WORDS: Final = 1 << 21
"""A portion has at most 8 MiB. Its factors and its products take 16 MiB each."""

_SHORT_WORDS: Final = {1: torch.uint8, 2: torch.int16}
_MIXERS: Final = (0x2545F4914F6CDD1D, 0x5851F42D4C957F2D, 0x369DEA0F31A53F85)


def _portions_of(tensor: Tensor) -> Iterator[Tensor]:
    """Yields the memory of a contiguous tensor as vectors of integers."""
    word = _SHORT_WORDS.get(tensor.dtype.itemsize, torch.int32)
    words = tensor.as_strided((tensor.numel(),), (1,)).view(word)
    for start in range(0, words.numel(), PORTION_WORDS):
        yield words[start : start + PORTION_WORDS]


def checksums_of(tensors: Iterable[Tensor]) -> list[list[int]]:
    """Returns the checksums of each contiguous tensor's portions. It waits once for each device."""
    factors: dict[torch.device, Tensor] = {}
    sums = []
    starts = [0]
    for tensor in tensors:
        for portion in _portions_of(tensor):
            if len(factors.get(portion.device, ())) < len(portion):
                factors[portion.device] = _factors(len(portion), portion.device)
            sums.append((portion * factors[portion.device][: len(portion)]).sum())
        starts.append(len(sums))
    on_host = list(map(int, LateCopy(sums).result()))
    return [on_host[start:stop] for start, stop in itertools.pairwise(starts)]


def digests_of(tensors: Sequence[Tensor]) -> list[str]:
    """Returns a digest of this rank's part of each tensor. CPU tensors use another algorithm."""
    sums = iter(checksums_of(_values(tensor) for tensor in tensors if not tensor.is_cpu))
    return [
        xxhash.xxh3_128_hexdigest(bytes_of(_values(x).view(-1)))
        if x.is_cpu
        else digest_of_values(next(sums))
        for x in tensors
    ]


def digest_of_values(*values: object) -> str:
    """Returns a digest of plain Python values."""
    return xxhash.xxh3_128_hexdigest(repr(values).encode())


def _values(tensor: Tensor) -> Tensor:
    note_progress()
    return decoded(local_tensor(tensor)).contiguous()


def _factors(count: int, device: torch.device) -> Tensor:
    """Returns odd factors hashed from the positions. A generator would vary with the GPU."""
    factors = torch.arange(1, count + 1, dtype=torch.int64, device=device)
    for mixer in _MIXERS:
        factors *= mixer
        factors ^= factors >> 29
    return factors.bitwise_or_(1)
