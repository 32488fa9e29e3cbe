"""Cuts each fragment into one range per shard.

A range consists of whole slabs. Codecs, digests and norms all work slab by slab, so no result
depends on the number of shards.
"""

from functools import lru_cache
from typing import Final, NamedTuple

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout.build import Layout
from decoupled_diloco.values.versions import SLAB

MAX_SHARDS: Final = 256

_RELIEF_SLABS: Final = 4
"""Directing a round costs an island's rank 0 more CPU time than carrying this many slabs."""


class Range(NamedTuple):
    """The elements of a fragment, from ``start`` to before ``stop``, that one shard holds."""

    shard: int
    start: int
    stop: int

    @property
    def num_elements(self) -> int:
        """Its length."""
        return self.stop - self.start


@lru_cache(maxsize=4096)
def cut_fragment(fragment: int, num_elements: int, num_shards: int) -> tuple[Range, ...]:
    """Returns the ranges of a fragment in order. None is empty, so there may be fewer than shards.

    The first shard rotates with the fragment, which evens out the slabs that are left over.
    """
    num_slabs = -(-num_elements // SLAB)
    count = min(num_shards, num_slabs)
    cuts = [min(num_slabs * i // count * SLAB, num_elements) for i in range(count + 1)]
    return tuple(Range((fragment + i) % num_shards, *cuts[i : i + 2]) for i in range(count))


def ranges_of(layout: Layout, fragment: int, num_shards: int) -> tuple[Range, ...]:
    """Returns `cut_fragment` for a fragment of a layout."""
    return cut_fragment(fragment, layout.fragments[fragment].num_elements, num_shards)


def num_relieved_slabs(num_slabs: int) -> int:
    """Returns how many of the slabs in its range an island's rank 0 leaves to the other ranks."""
    return min(_RELIEF_SLABS, num_slabs // 3)


class Share(NamedTuple):
    """The part of a model that one shard of ``num_shards`` holds."""

    shard: int
    num_shards: int

    def range_of(self, layout: Layout, fragment: int) -> Range | None:
        """Returns its range of a fragment; None if it has none, or there is no such fragment."""
        if not 0 <= fragment < layout.num_fragments:
            return None
        ranges = ranges_of(layout, fragment, self.num_shards)
        return next((x for x in ranges if x.shard == self.shard), None)

    def require_range(self, layout: Layout, fragment: int) -> Range:
        """Like `range_of`, but raises DilocoError UNKNOWN_FRAGMENT instead of returning None."""
        if (part := self.range_of(layout, fragment)) is None:
            why = f"{self} holds no range of fragment {fragment}"
            raise DilocoError(Reason.UNKNOWN_FRAGMENT, why)
        return part

    def num_parameters(self, layout: Layout) -> int:
        """Returns the number of elements in all its ranges."""
        ranges = (self.range_of(layout, p) for p in range(layout.num_fragments))
        return sum(x.num_elements for x in ranges if x is not None)

    def __str__(self) -> str:
        return f"shard {self.shard} of {self.num_shards}"
