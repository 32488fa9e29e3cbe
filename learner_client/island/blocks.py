"""Computes which elements travel between which ranks. It sends nothing itself.

A rank holds a box of each of its tensors, and owns a range of a vector in which the whole tensors
are laid end to end. The overlap of a box and a range consists of a few blocks. This covers uneven
and empty shards, replicas, pipeline stages and meshes of any shape without special cases.

An owner reads each block from one of its *sources*, the holders that train it, and writes it back
to all holders. On the way back, a block enters each machine only once. Its holders on that machine
form a *group*, in which one rank receives the block from the owner and passes it on to the others.

Messages carry no description of their blocks. Each rank computes its own `Routing`, so both ends
must arrive at the same blocks in the same order.
"""

import bisect
import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from math import prod
from typing import Final, NamedTuple

from torch import Tensor

from decoupled_diloco.layout import Range
from learner_client.model.boxes import (
    Box,
    boxes_between,
    index_within,
    intersection,
    shape_of,
    volume,
)
from learner_client.model.sharding import Holders, Shard, Sharding

_MAX_IMBALANCE: Final = 9 / 8
"""Above this ratio of lengths, ranges keep their owners, so that the long ones keep rotating."""

_MAX_COMPARISONS: Final = 1_000
"""Bounds the search for owners, which gains little if many tensors are on many ranks."""


class Run(NamedTuple):
    """A box of a tensor, flattened row by row into a vector.

    ``placement`` says which ranks hold which boxes of that tensor.
    """

    box: Box
    placement: Holders


BlockKey = tuple[int, str, int]
"""Identifies one of a rank's blocks in a fragment, by its owner, its name and its offset."""


class Block(NamedTuple):
    """Elements that are a box both of a holder's local tensor and of an owner's range.

    Attributes:
        name: the holder's name for the tensor.
        region: the index into its local tensor.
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

    def key(self, owner: int) -> BlockKey:
        """Returns its key, given its owner."""
        return owner, self.name, self.offset

    def within(self, vector: Tensor) -> Tensor:
        """Returns the block as a view of its owner's range."""
        return vector.as_strided(self.shape, self.strides, vector.storage_offset() + self.offset)


Blocks = Mapping[int, Sequence[Block]]
"""Blocks by the rank at the other end. Both ends list them in the same order."""


class Parcel(NamedTuple):
    """All blocks that go from one owner to one group, which travel as one message.

    Attributes:
        owner: the rank that sends them.
        group: the ranks that get them. On the owner's machine, each holder is a group by itself.
        blocks: in the same order on all of those ranks.
    """

    owner: int
    group: tuple[int, ...]
    blocks: Sequence[Block]

    @property
    def receiver(self) -> int:
        """The rank that gets it from the owner."""
        return _choose_receiver(self.owner, self.group)


class Routing(NamedTuple):
    """One rank's part in moving elements between the holders and the owners.

    Attributes:
        size: the elements of its own range.
        reads: the blocks of its tensors that it sends to owners. Of several replicas only one
            sends, and that is the owner itself if it is among them.
        sources: the blocks of its own range, by the holder that sends them.
        writes: all blocks of its tensors, by their owner.
        inbound: the blocks of ``writes`` as parcels, in the same order.
        outbound: all blocks of its range as parcels.
    """

    size: int
    reads: Blocks
    sources: Blocks
    writes: Blocks
    inbound: Sequence[Parcel]
    outbound: Sequence[Parcel]

    def without(self, rank: int) -> Routing:
        """Returns this routing without the blocks that ``rank`` would send to itself."""
        reads, sources, writes = (
            {other: listed for other, listed in blocks.items() if other != rank}
            for blocks in (self.reads, self.sources, self.writes)
        )
        inbound = [x for x in self.inbound if x.owner != rank]
        outbound = [x for x in self.outbound if x.receiver != rank]
        return Routing(self.size, reads, sources, writes, inbound, outbound)


class Vector:
    """A sequence of runs, laid end to end. It computes the routing of their elements.

    Args:
        runs: in order.
        machines: a number for the machine of each rank.

    Attributes:
        starts: the position of each run, and then the length of the vector.
    """

    def __init__(self, runs: Sequence[Run], machines: Sequence[int]) -> None:
        self._runs = runs
        self._machines = machines
        self._groups: dict[tuple[Sharding, Shard], tuple[int, ...]] = {}
        self.starts = list(itertools.accumulate((volume(x.box) for x in runs), initial=0))

    def assign_nearest_owners(self, ranges: tuple[Range, ...]) -> tuple[Range, ...]:
        """Exchanges ranges among their owners, so that each owns elements that it also holds.

        A range's ``shard`` is its owner. The largest overlaps are matched first. A fragment of one
        tensor that is sharded by rows then hardly travels at all.
        """
        sizes = [x.num_elements for x in ranges]
        num_shards = sum(len(x.placement.sharding.shards) for x in self._runs)
        if max(sizes) > _MAX_IMBALANCE * min(sizes) or num_shards > _MAX_COMPARISONS:
            return ranges
        overlap = Counter[tuple[Range, int]]()
        overlaps = (
            (owned, shard.rank, block.num_elements)
            for owned in ranges
            for _, shard, block in self._blocks_within(owned.start, owned.stop)
            if shard.is_source
        )
        for num_compared, (owned, rank, num_elements) in enumerate(overlaps):
            if num_compared == _MAX_COMPARISONS:
                return ranges
            overlap[owned, rank] += num_elements
        free_ranks = {x.shard for x in ranges}
        owners = dict[Range, int]()
        for owned, rank in sorted(overlap, key=lambda x: (-overlap[x], x[0].start, x[1])):
            if rank in free_ranks and owned not in owners:
                owners[owned] = rank
                free_ranks.remove(rank)
        # The ranges without a match go to the remaining ranks, in order.
        owners |= zip([x for x in ranges if x not in owners], sorted(free_ranks), strict=True)
        return tuple(x._replace(shard=owners[x]) for x in ranges)

    def routing(self, rank: int, ranges: Mapping[int, Sequence[int]]) -> Routing:
        """Returns a rank's routing, given the start and stop of each owner's range."""
        reads, inbound = self._route_as_holder(rank, ranges)
        writes: dict[int, list[Block]] = {}
        for parcel in inbound:
            writes.setdefault(parcel.owner, []).extend(parcel.blocks)
        start, stop = ranges.get(rank, (0, 0))
        sources, outbound = self._route_as_owner(rank, start, stop)
        return Routing(stop - start, reads, sources, writes, inbound, outbound)

    def _route_as_holder(
        self, rank: int, ranges: Mapping[int, Sequence[int]]
    ) -> tuple[Blocks, list[Parcel]]:
        """Returns the blocks that a rank sends to each owner, and the parcels that it gets back."""
        reads = defaultdict[int, list[Block]](list)
        parcels = defaultdict[tuple[int, tuple[int, ...]], list[Block]](list)
        for owner, sharding, shard, block in self._held_by(rank, ranges):
            parcels[owner, self._group_of(sharding, shard, owner)].append(block)
            if sharding.source_for(shard.box, owner, len(self._machines)) == shard:
                reads[owner].append(block)
        # All ranks sort their parcels, so that any two agree on the order of their messages.
        return dict(sorted(reads.items())), [Parcel(*x, parcels[x]) for x in sorted(parcels)]

    def _route_as_owner(self, rank: int, start: int, stop: int) -> tuple[Blocks, list[Parcel]]:
        """Returns the blocks that an owner reads from each source, and the parcels for holders."""
        sources = defaultdict[int, list[Block]](list)
        parcels = defaultdict[tuple[int, ...], list[Block]](list)
        for sharding, shard, block in self._blocks_within(start, stop):
            group = self._group_of(sharding, shard, rank)
            # The loop meets a block once for each of its holders, but a group needs only one.
            if _choose_receiver(rank, group) == shard.rank:
                parcels[group].append(block)
            if sharding.source_for(shard.box, rank, len(self._machines)) == shard:
                sources[shard.rank].append(block)
        return dict(sources), [Parcel(rank, x, parcels[x]) for x in sorted(parcels)]

    def _group_of(self, sharding: Sharding, shard: Shard, owner: int) -> tuple[int, ...]:
        """Returns the ranks that get a shard's blocks in one parcel from an owner."""
        if self._machines[shard.rank] == self._machines[owner]:
            return (shard.rank,)
        if (sharding, shard) not in self._groups:
            # A rank may hold a box under two tied names, and then needs it twice.
            by_machine_and_name = defaultdict[tuple[int, int], list[Shard]](list)
            for replica in sharding.by_box[shard.box]:
                machine = self._machines[replica.rank]
                by_machine_and_name[machine, replica.name_index].append(replica)
            for shards in by_machine_and_name.values():
                group = tuple(x.rank for x in shards)
                self._groups |= {(sharding, x): group for x in shards}
        return self._groups[sharding, shard]

    def _blocks_within(self, start: int, stop: int) -> Iterator[tuple[Sharding, Shard, Block]]:
        """Yields all holders' blocks of one range."""
        for index in self._runs_within(start, stop):
            run = self._runs[index]
            sharding = run.placement.sharding
            cuts = _cut_into_boxes(run, start - self.starts[index], stop - self.starts[index])
            for box in sorted({x for cut in cuts for x in sharding.meeting(cut)}):
                for shard in sharding.by_box[box]:
                    for block in _blocks_of(run, shard, cuts, self.starts[index] - start):
                        yield sharding, shard, block

    def _held_by(
        self, rank: int, ranges: Mapping[int, Sequence[int]]
    ) -> Iterator[tuple[int, Sharding, Shard, Block]]:
        """Yields the owner, the sharding, the shard and the block for all that one rank holds."""
        owned = sorted((start, stop, owner) for owner, (start, stop) in ranges.items())
        if not owned:
            return
        starts, stops, _ = zip(*owned, strict=True)
        for index in self._runs_within(starts[0], stops[-1]):
            run = self._runs[index]
            run_start = self.starts[index]
            sharding = run.placement.sharding
            for shard in sharding.by_rank.get(rank, ()):
                if (box := intersection(shard.box, run.box)) is None:
                    continue
                # Only the ranges between the box's first and last element can meet it.
                first_element = _position_in(run, (low for low, _ in box))
                last_element = _position_in(run, (high - 1 for _, high in box))
                first = bisect.bisect_right(stops, run_start + first_element)
                end = bisect.bisect_right(starts, run_start + last_element)
                for start, stop, owner in owned[first:end]:
                    cuts = _cut_into_boxes(run, start - run_start, stop - run_start)
                    for block in _blocks_of(run, shard, cuts, run_start - start):
                        yield owner, sharding, shard, block

    def _runs_within(self, start: int, stop: int) -> range:
        """Returns the indices of the runs that overlap an interval of the vector."""
        first = bisect.bisect_right(self.starts, start) - 1
        return range(first, bisect.bisect_left(self.starts, stop))


@lru_cache(maxsize=4096)
def dense_strides(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Returns the strides of a contiguous tensor, in elements."""
    return tuple(prod(shape[dim + 1 :]) for dim in range(len(shape)))


def all_of(blocks: Blocks) -> list[Block]:
    """Returns the blocks of all ranks, in order."""
    return [block for each in blocks.values() for block in each]


def keys_of(blocks: Blocks) -> list[BlockKey]:
    """Returns the keys of blocks that are listed by their owners, in the order of `all_of`."""
    return [block.key(owner) for owner, each in blocks.items() for block in each]


def _choose_receiver(owner: int, group: Sequence[int]) -> int:
    """Returns the rank that gets a group's parcel. It varies by owner, to spread the work."""
    return group[owner % len(group)]


def _position_in(run: Run, element: Iterable[int]) -> int:
    """Returns the position in a run of an element, given by its indices in the whole tensor."""
    position = 0
    for index, (start, stop) in zip(element, run.box, strict=True):
        position = position * (stop - start) + index - start
    return position


def _cut_into_boxes(run: Run, start: int, stop: int) -> list[Box]:
    """Returns the boxes of the whole tensor that lie between two positions in a run."""
    shape = shape_of(run.box)
    return [
        tuple(
            (low + origin, high + origin)
            for (low, high), (origin, _) in zip(box, run.box, strict=True)
        )
        for box in boxes_between(shape, max(start, 0), min(stop, prod(shape)))
    ]


def _blocks_of(run: Run, shard: Shard, cuts: Iterable[Box], run_offset: int) -> Iterator[Block]:
    """Yields a block wherever a shard meets one of ``cuts``, a run's boxes within one range.

    ``run_offset`` is where the run begins in that range. It is negative if the run begins earlier.
    """
    for cut in cuts:
        if (overlap := intersection(cut, shard.box)) is not None:
            yield Block(
                name=run.placement.name_of(shard),
                region=index_within(overlap, shard.box),
                shape=shape_of(overlap),
                strides=dense_strides(shape_of(run.box)),
                offset=run_offset + _position_in(run, (low for low, _ in overlap)),
            )
