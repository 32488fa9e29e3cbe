"""Maps the leased positions of a source to its samples, through epochs, growth and bad records."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Iterable
from dataclasses import replace
from itertools import repeat
from typing import Final

from decoupled_diloco.values.data_sources import DataSource
from decoupled_diloco.values.growth import LastGrowth
from learner_client.data.order import make_order

Index = tuple[int, int]
"""The epoch, counted from 0, and a sample's index within it."""

Run = tuple[int, range]
"""The epoch of a lease, and consecutive positions in that lease."""

_FEW_SAMPLES: Final = 0.05
"""The part of a source that may be left out for good after one epoch's evidence."""


class SourceSamples:
    """The samples of one source as the run has recorded it. Without a seed, they are in order."""

    def __init__(self, source: DataSource) -> None:
        self._source = source
        self._order = _GrownOrder(source) if source.growth else _EpochOrder(source)

    def find(self, runs: Iterable[Run], offset: int = 0) -> list[Index]:
        """Returns the epoch and the index, plus ``offset``, at each position."""
        samples: list[Index] = []
        for epoch, run in runs:
            first = epoch * self._source.first_length
            samples += self._order.find(range(first + run.start, first + run.stop))
        # The first epoch cannot meet a bad record again, and finding them may be slow.
        if self._source.set_aside and max(samples)[0] and (bad := self._bad_indices):
            samples = [self._replace(*x) if x[1] in bad else x for x in samples]
        return [(epoch, offset + index) for epoch, index in samples] if offset else samples

    @functools.cached_property
    def _bad_indices(self) -> frozenset[int]:
        """The samples to leave out. At least half of the source stays.

        A range that was set aside also holds good samples. If there are many, only those count that
        were set aside in two epochs.
        """
        ranges = (self._order.find(range(*x)) for x in self._source.set_aside)
        counts = Counter(index for samples in ranges for _, index in samples)
        length = self._source.first_length
        least = 1 if len(counts) <= max(_FEW_SAMPLES * length, 1) else 2
        bad = frozenset(index for index, count in counts.items() if count >= least)
        return bad if 2 * len(bad) <= length else frozenset()

    def _replace(self, epoch: int, index: int) -> Index:
        """Returns a good sample nearby, which differs from epoch to epoch, and every site has."""
        length = self._source.first_length
        index = (index - epoch) % length
        while index in self._bad_indices:
            index = (index - 1) % length
        return epoch, index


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
            indices = map(self._shuffle(epoch).__getitem__, run) if self._source.seed else run
            samples += zip(repeat(epoch), indices)
        return samples


class _GrownOrder:
    """The order of a source that has grown, in terms of its order before it last did."""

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
