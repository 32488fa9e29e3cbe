"""Cuts a fragment into the parts that the ranks exchange with the shards or the leader.

A fragment is divided twice: into the ranges that an island's ranks own, and into the ranges that
the synchronizer's shards hold. A part is the overlap of two such ranges. Every range begins and
ends at the border of a slab, so the division changes no encoded value and no digest.
"""

import itertools
from functools import lru_cache
from typing import NamedTuple

from decoupled_diloco.layout import Range
from decoupled_diloco.layout.ranges import cut_fragment, num_relieved_slabs
from decoupled_diloco.values.versions import SLAB
from learner_client.island.rpc.star import ROOT_RANK


class Part(NamedTuple):
    """The elements of a fragment that one rank owns and one shard holds.

    Attributes:
        elements: the elements, and the shard; 0 without shards.
        number: its index among the parts of that shard's range.
        siblings: the number of those parts, including itself.
    """

    rank: int
    elements: Range
    number: int
    siblings: int


def relieve_root(fragment: int, owned: tuple[Range, ...]) -> tuple[Range, ...]:
    """Returns the ranks' ranges with less work for rank 0, which also directs the others.

    Up to a third of rank 0's slabs, and only a few, move to the other ranks in turn. The ``shard``
    of a range in ``owned`` is its rank.
    """
    num_slabs = {x.shard: -(-x.num_elements // SLAB) for x in owned}
    if not (others := [rank for rank in num_slabs if rank != ROOT_RANK]):
        return owned
    for turn in range(num_relieved_slabs(num_slabs.get(ROOT_RANK, 0))):
        num_slabs[ROOT_RANK] -= 1
        # The turns begin at another rank for each fragment, which evens out the extra work.
        num_slabs[others[(fragment + turn) % len(others)]] += 1
    borders = (
        min(x * SLAB, owned[-1].stop) for x in itertools.accumulate(num_slabs.values(), initial=0)
    )
    return tuple(
        Range(rank, *x) for rank, x in zip(num_slabs, itertools.pairwise(borders), strict=True)
    )


@lru_cache(maxsize=4096)
def parts_of(fragment: int, owned: tuple[Range, ...], num_shards: int) -> tuple[Part, ...]:
    """Returns the parts of the ranks' ranges in order. ``num_shards`` is 0 without shards."""
    parts = []
    for shard, low, high in cut_fragment(fragment, owned[-1].stop, max(num_shards, 1)):
        meeting = [x for x in owned if x.start < high and low < x.stop]
        for number, (rank, start, stop) in enumerate(meeting):
            elements = Range(shard, max(start, low), min(stop, high))
            parts.append(Part(rank, elements, number, siblings=len(meeting)))
    return tuple(parts)
