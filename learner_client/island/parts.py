"""Cuts a fragment into the parts that the ranks exchange with the shards or the leader."""

from __future__ import annotations

import itertools
from collections import Counter
from functools import lru_cache
from typing import Final, NamedTuple

from decoupled_diloco.layout import Range
from decoupled_diloco.layout.ranges import cut_fragment
from decoupled_diloco.values.versions import SLAB
from learner_client.island.rpc.star import ROOT_RANK

_RELIEF_SLABS: Final = 4
"""Directing a round costs rank 0 more CPU time than carrying this many slabs."""


class Part(NamedTuple):
    """The elements of a fragment that one rank owns and one shard holds.

    Attributes:
        rank: the rank.
        span: the elements, and the shard; 0 without shards.
        number: its index among the parts of that shard's range.
        siblings: the number of those parts, including itself.
    """

    rank: int
    span: Range
    number: int
    siblings: int


def relieve_root(fragment: int, owned: tuple[Range, ...]) -> tuple[Range, ...]:
    """Moves a few slabs, and at most a third of its range, from rank 0 to the others in turn."""
    slabs = {x.shard: -(-x.num_elements // SLAB) for x in owned}
    if not (others := [rank for rank in slabs if rank != ROOT_RANK]):
        return owned
    for turn in range(min(_RELIEF_SLABS, slabs.get(ROOT_RANK, 0) // 3)):
        slabs[ROOT_RANK] -= 1
        slabs[others[(fragment + turn) % len(others)]] += 1
    cuts = (min(x * SLAB, owned[-1].stop) for x in itertools.accumulate(slabs.values(), initial=0))
    return tuple(Range(rank, *x) for rank, x in zip(slabs, itertools.pairwise(cuts), strict=True))


@lru_cache(maxsize=4096)
def parts_of(fragment: int, owned: tuple[Range, ...], num_shards: int) -> tuple[Part, ...]:
    """Returns the parts of the ranks' ranges in order. ``num_shards`` is 0 without shards."""
    spans = [
        (rank, Range(held.shard, max(start, held.start), min(stop, held.stop)))
        for held in cut_fragment(fragment, owned[-1].stop, max(num_shards, 1))
        for rank, start, stop in owned
        if start < held.stop and held.start < stop
    ]
    totals = Counter(span.shard for _, span in spans)
    seen = Counter[int]()
    parts = []
    for rank, span in spans:
        parts.append(Part(rank, span, seen[span.shard], totals[span.shard]))
        seen[span.shard] += 1
    return tuple(parts)
