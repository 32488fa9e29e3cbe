"""Cuts a fragment into the parts that the ranks exchange with the shards or the leader."""

from __future__ import annotations

from collections import Counter
from functools import lru_cache
from typing import NamedTuple

from decoupled_diloco.layout import Range
from decoupled_diloco.layout.ranges import cut_fragment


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


@lru_cache(maxsize=4096)
def parts_of(fragment: int, owned: tuple[Range, ...], num_shards: int) -> tuple[Part, ...]:
    """Returns the parts of the ranks' ranges in order. ``num_shards`` is 0 without shards."""
    spans = [
        (rank, Range(held.shard, max(start, held.start), min(stop, held.stop)))
        for held in cut_fragment(fragment, owned[-1].stop, max(num_shards, 1))
        for rank, start, stop in owned
        if start < held.stop and held.start < stop
    ]
    totals, seen = Counter(span.shard for _, span in spans), Counter[int]()
    parts = []
    for rank, span in spans:
        parts.append(Part(rank, span, seen[span.shard], totals[span.shard]))
        seen[span.shard] += 1
    return tuple(parts)
