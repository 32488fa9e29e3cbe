"""Computes which elements travel between which ranks.

A rank *holds* a box of each of its tensors. It also *owns* a range of a vector in which tensors lie
end to end. Where a box meets a range, they share a few *blocks*. This covers uneven and empty
shards, replicas, pipeline stages and meshes of any shape without special cases.
"""

from __future__ import annotations

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from math import prod
from typing import Final, NamedTuple

from torch import Tensor

from decoupled_diloco.layout import Range
from learner_client.model.boxes import Box, boxes_between, index_within, volume

_MAX_IMBALANCE: Final = 9 / 8
"""Ranges whose lengths differ by more keep their owners, who take turns at the longer ones."""

_MAX_COMPARISONS: Final = 20_000
"""Bounds the search for owners. It gains little where many tensors lie on many ranks."""


class Holder(NamedTuple):
    """A rank, and its name for a tensor. Tied weights have different names on different stages.

    One that is no *source* only receives, as a rank does whose master weights are elsewhere.
    """

    rank: int
    name: str
    is_source: bool = True


Holders = Mapping[Box, Sequence[Holder]]
"""The holders of each box of a tensor. None is empty, and those of sources do not overlap."""


class Run(NamedTuple):
    """A box of a tensor that lies in a vector, flattened row by row."""

    box: Box
    placement: Holders


class Block(NamedTuple):
    """Elements that are a box both of a holder's local tensor and of an owner's range.

    Attributes:
        name: the holder's name for the tensor.
        region: the index into its local tensor.
        shape: the shape.
        strides: the strides in the range, in elements.
        offset: the position of the first element in the range.
    """

    name: str
    region: tuple[slice, ...]
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int

    @property
    def num_elements(self) -> int:
        """Its number of elements."""
        return prod(self.shape)

    def within(self, vector: Tensor) -> Tensor:
        """Returns the block as a view of its owner's range."""
        return vector.as_strided(self.shape, self.strides, vector.storage_offset() + self.offset)


Blocks = Mapping[int, Sequence[Block]]
"""Blocks by the rank at the other end. Both ends list them in the same order."""


class Routing(NamedTuple):
    """One rank's part in moving elements between the holders and the owners.

    Attributes:
        size: the elements of its own range.
        reads: the blocks of its tensors that it sends to owners. Of several replicas only one
            sends, and that is the owner itself if it is among them.
        sources: the same for its range, by the holder that sends them.
        writes: all blocks of its tensors, by their owner.
        targets: all blocks of its range, by their holders.
    """

    size: int
    reads: Blocks
    sources: Blocks
    writes: Blocks
    targets: Blocks

    def without(self, rank: int) -> Routing:
        """Returns it without the blocks that stay on a rank, which both holds and owns them."""
        blocks = self.reads, self.sources, self.writes, self.targets
        return Routing(self.size, *({k: x for k, x in y.items() if k != rank} for y in blocks))


class Vector:
    """Runs that lie end to end.

    Attributes:
        starts: the position of each run, and then the length of the vector.
    """

    def __init__(self, runs: Sequence[Run]) -> None:
        self._runs = runs
        self.starts = list(itertools.accumulate((volume(x.box) for x in runs), initial=0))

    def with_nearest_owners(self, ranges: tuple[Range, ...]) -> tuple[Range, ...]:
        """Exchanges ranges among their owners, so that each holds as much of its own as it can.

        A fragment of one tensor that is sharded by rows then hardly travels at all.
        """
        sizes, boxes = [x.num_elements for x in ranges], [len(x.placement) for x in self._runs]
        num_comparisons = sum(boxes) + len(ranges) * max(len(ranges), *boxes)
        if max(sizes) > _MAX_IMBALANCE * min(sizes) or num_comparisons > _MAX_COMPARISONS:
            return ranges
        held = {x: self._count_held(x.start, x.stop) for x in ranges}
        free, owners = {x.shard for x in ranges}, dict[Range, int]()
        choices = ((-held[x][rank], x.start, rank, x) for x in ranges for rank in free)
        for *_, rank, span in sorted(choices):
            if rank in free and span not in owners:
                owners[span] = rank
                free.remove(rank)
        return tuple(x._replace(shard=owners[x]) for x in ranges)

    def routing(self, rank: int, ranges: Mapping[int, Sequence[int]]) -> Routing:
        """Returns a rank's routing, given the start and stop of each owner's range."""
        reads, sources, writes, targets = (defaultdict[int, list[Block]](list) for _ in range(4))
        own: dict[int, Holders] = {}
        for owner, (start, stop) in ranges.items():
            for i in self._runs_within(start, stop):
                run = self._runs[i]
                if owner != rank:  # Leaving out the others' boxes keeps large islands fast.
                    own[i] = own[i] if i in own else _held_by(rank, run.placement)
                    run = Run(run.box, own[i])
                for block, holders in _blocks_of(run, self.starts[i], start, stop):
                    source = _source_among(holders, owner)
                    for holder in holders:
                        named = block._replace(name=holder.name)
                        is_source = holder == source
                        if holder.rank == rank:
                            writes[owner].append(named)
                            reads[owner] += [named] * is_source
                        if owner == rank:
                            targets[holder.rank].append(named)
                            sources[holder.rank] += [named] * is_source
        start, stop = ranges.get(rank, (0, 0))
        blocks = ({k: x for k, x in y.items() if x} for y in (reads, sources, writes, targets))
        return Routing(stop - start, *blocks)

    def _count_held(self, start: int, stop: int) -> Counter[int]:
        """Returns how many elements of a range each rank holds."""
        counts = Counter[int]()
        for i in self._runs_within(start, stop):
            for block, holders in _blocks_of(self._runs[i], self.starts[i], start, stop):
                counts.update({x.rank: block.num_elements for x in holders if x.is_source})
        return counts

    def _runs_within(self, start: int, stop: int) -> range:
        first = bisect.bisect_right(self.starts, start) - 1
        return range(first, bisect.bisect_left(self.starts, stop))


def placement_of(held: Iterable[tuple[Holder, Box]]) -> Holders:
    """Groups the holders of a tensor by their boxes, and leaves out the empty ones."""
    placement: dict[Box, list[Holder]] = {}
    for holder, box in held:
        if volume(box):
            placement.setdefault(box, []).append(holder)
    return placement


def is_complete(placement: Holders, shape: Sequence[int]) -> bool:
    """Whether the boxes of the sources add up to a whole tensor."""
    sizes = (volume(box) for box, each in placement.items() if any(x.is_source for x in each))
    return sum(sizes) == prod(shape)


@lru_cache(maxsize=4096)
def dense_strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the strides of a contiguous tensor, in elements."""
    return tuple(prod(shape[dim + 1 :]) for dim in range(len(shape)))


def all_of(blocks: Blocks) -> list[Block]:
    """Returns the blocks of all ranks, in order."""
    return [block for each in blocks.values() for block in each]


def _source_among(holders: Sequence[Holder], owner: int) -> Holder | None:
    """Returns the owner itself if it can be the source. Otherwise the owners take turns."""
    sources = [x for x in holders if x.is_source]
    own = next((x for x in sources if x.rank == owner), None)
    return own or (sources[owner % len(sources)] if sources else None)


def _held_by(rank: int, placement: Holders) -> Holders:
    return {box: x for box, x in placement.items() if any(holder.rank == rank for holder in x)}


def _blocks_of(
    run: Run, at: int, start: int, stop: int
) -> Iterator[tuple[Block, Sequence[Holder]]]:
    """Yields the nameless blocks of a run at position ``at`` that lie in a range."""
    shape = tuple(b - a for a, b in run.box)
    strides = dense_strides(shape)
    for inner in boxes_between(shape, max(start - at, 0), min(stop - at, prod(shape))):
        cut = [(a + first, b + first) for (a, b), (first, _) in zip(inner, run.box, strict=True)]
        for held, holders in run.placement.items():
            both = [(max(a, c), min(b, d)) for (a, b), (c, d) in zip(cut, held, strict=True)]
            sizes = tuple(b - a for a, b in both)
            if all(size > 0 for size in sizes):
                corner = zip(both, run.box, strides, strict=True)
                offset = at - start + sum((a - first) * step for (a, _), (first, _), step in corner)
                yield Block("", index_within(both, held), sizes, strides, offset), holders
