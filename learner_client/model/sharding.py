"""Records which rank holds which box of a tensor, once for all tensors that are sharded alike."""

import bisect
import functools
import itertools
from collections.abc import Iterable
from typing import NamedTuple

from learner_client.core.rank_table import Column, cells_of
from learner_client.model.boxes import Box, intersection, volume


class Holder(NamedTuple):
    """A rank, and its name for a tensor. Tied weights have different names on different stages.

    A holder that is not a *source* only receives updates, because its master weights are elsewhere.
    """

    rank: int
    name: str
    is_source: bool = True


class Shard(NamedTuple):
    """A box and its `Holder`, whose name is given by its position among the tensor's names."""

    box: Box
    rank: int
    name_index: int = 0
    is_source: bool = True


class Sharding:
    """The shards of a tensor. Only the first look-up of each kind visits all ranks.

    Attributes:
        shards: as given, including the empty ones.
    """

    def __init__(self, shards: Iterable[Shard]) -> None:
        self.shards = list(shards)

    @functools.cached_property
    def by_box(self) -> dict[Box, list[Shard]]:
        """The shards of each box that is not empty, all in sorted order."""
        found: dict[Box, list[Shard]] = {}
        for shard in sorted(self.shards):
            found.setdefault(shard.box, []).append(shard)
        return {box: each for box, each in found.items() if volume(box)}

    @functools.cached_property
    def by_rank(self) -> dict[int, list[Shard]]:
        """The shards of each rank, in sorted order."""
        found: dict[int, list[Shard]] = {}
        for shard in sorted(self.shards):
            found.setdefault(shard.rank, []).append(shard)
        return found

    @functools.cached_property
    def has_receivers(self) -> bool:
        """Whether any holder is no source."""
        return not all(x.is_source for x in self.shards)

    @functools.cached_property
    def sources(self) -> dict[Box, list[Shard]]:
        """Like `by_box`, with only the sources."""
        if not self.has_receivers:
            return self.by_box
        return Sharding(x for x in self.shards if x.is_source).by_box

    def source_for(self, box: Box, reader: int, num_ranks: int) -> Shard | None:
        """Returns the shard from which rank ``reader`` reads a box: its own, if it is a source.

        Otherwise consecutive readers share a source, which under HSDP is in their own replica.
        """
        for shard in self.by_rank.get(reader, ()):
            if shard.is_source and shard.box == box:
                return shard
        sources = self.sources.get(box)
        return sources[reader * len(sources) // num_ranks] if sources else None

    def meeting(self, box: Box) -> list[Box]:
        """Returns the boxes that share elements with one, in sorted order."""
        if not box:
            return list(self.by_box)
        boxes, reached = self._by_rows
        start, stop = box[0]
        first = bisect.bisect_right(reached, start)
        end = bisect.bisect_left(boxes, stop, key=lambda x: x[0][0])
        return [x for x in boxes[first:end] if intersection(x, box)]

    @functools.cached_property
    def _by_rows(self) -> tuple[list[Box], list[int]]:
        """The sorted boxes, and the furthest stop in the first dimension up to each."""
        boxes = list(self.by_box)
        return boxes, list(itertools.accumulate((x[0][1] for x in boxes), max))


def sharding_of(*columns: Column[Box]) -> Sharding:
    """Returns the sharding of a tensor, given the ranks' boxes under each of its names."""
    return Sharding(Shard(box, rank, i) for rank, i, box in cells_of(columns))


class Holders:
    """One tensor's sharding, and the names that the ranks have for it."""

    __slots__ = ("names", "sharding")

    def __init__(self, sharding: Sharding, names: Iterable[str]) -> None:
        self.sharding = sharding
        self.names = tuple(names)

    def list_sources(self) -> list[list[Holder]]:
        """Returns the sources of each box that is not empty. It takes time for each rank."""
        by_box = self.sharding.sources.values()
        return [[Holder(x.rank, self.name_of(x)) for x in shards] for shards in by_box]

    def name_of(self, shard: Shard) -> str:
        """Returns the name that a shard has on its rank."""
        return self.names[shard.name_index]

    def boxes_of(self, rank: int) -> dict[str, Box]:
        """Returns one rank's boxes by its names for them."""
        return {self.name_of(x): x.box for x in self.sharding.by_rank.get(rank, ())}
