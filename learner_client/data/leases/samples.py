"""Maps the leased positions of a source to its samples, through epochs, growth and bad records."""

import functools
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from itertools import repeat
from typing import Final

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.growth import LastGrowth
from learner_client.data.order import BlockOrder, make_order

Index = tuple[int, int]
"""The epoch, counted from 0, and a sample's index within it."""

Run = tuple[int, range]
"""The epoch of a lease, and consecutive positions in that lease."""

_FEW_SAMPLES: Final = 0.05
"""Up to this fraction of a source is skipped for good after being set aside in only one epoch."""


def deal(samples: Sequence[Index], sizes: Sequence[int], group: int) -> list[Index]:
    """Returns the part of a batch that goes to one group of an island's ranks.

    A partial batch is spread evenly, and repeats a few samples so that every group gets as many.
    """
    start = sum(sizes[:group])
    size = sizes[group]
    if len(samples) < sum(sizes):
        size = math.ceil(len(samples) / len(sizes))
        start = group * size
    return [samples[at % len(samples)] for at in range(start, start + size)]


class SourceSamples:
    """The samples of one source as the run has recorded it. Without a seed, they are in order.

    It reuses the order of the same source's ``earlier`` samples, if that is unchanged.
    """

    def __init__(self, source: DataSource, earlier: SourceSamples | None = None) -> None:
        self.source = source
        self._order: _GrownOrder | _EpochOrder
        if earlier and earlier.source.seed == source.seed and earlier.source.has_order_of(source):
            self._order = earlier._order
        else:
            self._order = _GrownOrder(source) if source.growth else _EpochOrder(source)

    def find(self, runs: Iterable[Run], offset: int = 0) -> list[Index]:
        """Returns the epoch and the index, plus ``offset``, at each position."""
        source = self.source
        samples: list[Index] = []
        for epoch, run in runs:
            first = epoch * source.first_length
            positions = range(first + run.start, first + run.stop)
            found = self._order.find(positions)
            # No bad record recurs within the first epoch, so skip the slow search there.
            if source.suspects or (source.set_aside and found[-1][0]):
                found = list(map(self._avoid_bad_record, positions, found))
            samples += found
        return [(epoch, offset + index) for epoch, index in samples] if offset else samples

    def _avoid_bad_record(self, position: int, sample: Index) -> Index:
        """Returns the sample if it is good, and otherwise a nearby good one that varies by epoch.

        The substitute comes from the source's first length, so every site has it. A suspect sample
        is not replaced within the suspect ranges, where the leader is testing it again.
        """
        epoch, index = sample
        if index not in self._avoided:
            return sample
        is_trial = any(start <= position < stop for start, stop in self.source.suspects)
        if is_trial and index not in self._set_aside:
            return sample
        length = self.source.first_length
        index = (index - epoch) % length
        while index in self._avoided:
            index = (index - 1) % length
        return epoch, index

    @functools.cached_property
    def _set_aside(self) -> set[int]:
        """The samples to leave out for good.

        A range that was set aside also holds good samples. If the ranges hold many samples, only
        the samples that were set aside in two epochs are left out.
        """
        once = self._find_indices(self.source.set_aside, least=1)
        are_few = len(once) <= max(_FEW_SAMPLES * self.source.first_length, 1)
        return once if are_few else self._find_indices(self.source.set_aside, least=2)

    @functools.cached_property
    def _avoided(self) -> set[int]:
        """`_set_aside` plus the samples that failed in two epochs; empty if that is over half."""
        avoided = self._set_aside | self._find_indices(self.source.suspects, least=2)
        return avoided if 2 * len(avoided) <= self.source.first_length else set()

    def _find_indices(self, ranges: Iterable[tuple[int, int]], *, least: int) -> set[int]:
        """Returns the samples that occur at least ``least`` times in these ranges of positions."""
        counts = Counter(index for x in ranges for _, index in self._order.find(range(*x)))
        return {index for index, count in counts.items() if count >= least}


class _EpochOrder:
    """The order of a source of one length, from the start of ``first_epoch`` on."""

    def __init__(self, source: DataSource, first_epoch: int = 0) -> None:
        self._source = source
        self._first_epoch = first_epoch
        # Leases of two epochs may alternate.
        self._shuffle = functools.lru_cache(2)(functools.partial(make_order, source))

    def find(self, positions: range) -> list[Index]:
        length = self._source.length or positions.stop  # Endless data has one epoch.
        samples: list[Index] = []
        while rest := positions[len(samples) :]:
            number, start = divmod(rest.start, length)
            epoch = self._first_epoch + number
            run = range(start, min(start + len(rest), length))
            samples += zip(repeat(epoch), self._shuffled(epoch, run) if self._source.seed else run)
        return samples

    def _shuffled(self, epoch: int, run: range) -> Iterable[int]:
        order = self._shuffle(epoch)
        return order.find(run) if isinstance(order, BlockOrder) else map(order.__getitem__, run)


class _GrownOrder:
    """The order of a source that has grown, built on its order before the last growth."""

    def __init__(self, source: DataSource) -> None:
        self._growth = growth = LastGrowth(source)
        before = growth.before
        self._before = _GrownOrder(before) if before.growth else _EpochOrder(before)
        # The name selects the shuffle, and each growth needs one of its own.
        whole = replace(source, name=f"{source.name}+{before.length}", growth=())
        self._new = _EpochOrder(replace(whole, length=growth.num_new), growth.epoch)
        self._later = _EpochOrder(whole, growth.epoch + 1)

    def find(self, positions: range) -> list[Index]:
        growth = self._growth
        start = positions.start
        stop = max(min(positions.stop, growth.end), start)
        samples = self._before.find(range(growth.count_old(start), growth.count_old(stop)))
        numbers = range(growth.count_new(start), growth.count_new(stop))
        for number, (epoch, index) in zip(numbers, self._new.find(numbers), strict=True):
            samples.insert(growth.locate_new(number) - start, (epoch, growth.before.length + index))
        return samples + self._later.find(range(stop - growth.end, positions.stop - growth.end))
