"""Cuts a matrix into bands, the units in which shards divide the work on matrices.

A wide matrix is cut between its rows, and a tall one between its columns. The bands of a tall one
are interleaved in the fragment. *Band order* numbers the fragment's elements as if each band were
contiguous, row by row. In band order, a band's elements in one range always form one interval.
"""

import math
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import accumulate, pairwise
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np

from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Range

_TOLERATED_LOAD: Final = 1.2
"""Up to this multiple of the mean work, a shard keeps its bands, since moving one costs traffic."""


class Band(NamedTuple):
    """A rectangle within a fragment.

    Attributes:
        start: the index of its first element in the fragment.
        rows: its height.
        columns: its width.
        stride: the distance between its rows, which is the width of its matrix.
        ordered_start: the index of its first element in band order.
    """

    start: int
    rows: int
    columns: int
    stride: int
    ordered_start: int

    @property
    def num_elements(self) -> int:
        """Its size."""
        return self.rows * self.columns

    def view(self, vector: Floats, origin: int = 0) -> Floats:
        """Returns it as a view of fp32 [n], which holds the fragment from ``origin`` on."""
        return self._rectangle(vector, self.start - origin, self.rows, self.columns)

    def home(self, ranges: Sequence[Range]) -> int:
        """Returns the shard whose range has its middle in band order."""
        middle = self.ordered_start + (self.num_elements - 1) // 2
        return ranges[bisect_right(ranges, middle, key=attrgetter("stop"))].shard

    def part_in(self, held: Range) -> Range:
        """Returns its elements within a range, in band order. There may be none."""
        start = self.ordered_start + self._count_before(held.start)
        stop = self.ordered_start + self._count_before(held.stop)
        return Range(held.shard, start, stop)

    def read(self, held: Range, vector: Floats, part: Floats) -> None:
        """Copies the `part_in` a range from that range's vector. Both are fp32 vectors."""
        for in_vector, in_part in self._pair_up(held, vector, part):
            in_part[:] = in_vector

    def write(self, held: Range, vector: Floats, part: Floats) -> None:
        """Undoes `read`."""
        for in_vector, in_part in self._pair_up(held, vector, part):
            in_vector[:] = in_part

    def _count_before(self, index: int) -> int:
        """Counts its elements that lie before an index of the fragment."""
        row, column = divmod(max(index - self.start, 0), self.stride)
        return min(row * self.columns + min(column, self.columns), self.num_elements)

    def _pair_up(
        self, held: Range, vector: Floats, part: Floats
    ) -> Iterator[tuple[Floats, Floats]]:
        """Yields matching views: of the rest of a first row, whole rows, and some of a last row."""
        first = self._count_before(held.start)
        done = 0
        while (remaining := len(part) - done) > 0:
            row, column = divmod(first + done, self.columns)
            width = min(self.columns - column, remaining)
            height = remaining // width if width == self.columns else 1
            start = self.start + row * self.stride + column - held.start
            in_part = part[done : done + height * width].reshape(height, width)
            yield self._rectangle(vector, start, height, width), in_part
            done += in_part.size

    def _rectangle(self, vector: Floats, start: int, rows: int, columns: int) -> Floats:
        return np.ndarray((rows, columns), np.float32, vector, 4 * start, (4 * self.stride, 4))


def cut_into_bands(start: int, rows: int, columns: int, side: int | None) -> Iterator[Band]:
    """Cuts the shorter side of the matrix at ``start`` evenly, into lengths of at most ``side``.

    As with ``numpy.array_split``, the longer bands come first.
    """
    for low, high in _cut_evenly(min(rows, columns), side):
        if rows <= columns:
            yield Band(start + low * columns, high - low, columns, columns, start + low * columns)
        else:
            yield Band(start + low, rows, high - low, columns, start + low * rows)


@lru_cache(maxsize=1024)
def _cut_evenly(length: int, most: int | None) -> tuple[tuple[int, int], ...]:
    """Returns the start and the stop of each part."""
    count = math.ceil(length / most) if most else 1
    lengths = (length // count + (i < length % count) for i in range(count))
    return tuple(pairwise(accumulate(lengths, initial=0)))


def choose_workers(
    matrices: Iterable[tuple[int, int, int]], side: int | None, ranges: Sequence[Range]
) -> dict[Band, int]:
    """Returns the shard that changes each band, in their order. Every shard gets the same result.

    Each band is first assigned to its `Band.home`, which already holds much of it. If a range is
    about as large as a band, some shards then get twice the mean work, and the round waits for
    them. The busiest shard therefore passes its smallest bands to the idlest.

    Args:
        matrices: the start, rows and columns of each matrix of a fragment.
        side: see `cut_into_bands`. Without it, each matrix stays at its home.
        ranges: the fragment's ranges.
    """
    bands = (band for matrix in matrices for band in cut_into_bands(*matrix, side))
    workers = {band: band.home(ranges) for band in bands}
    loads = {x.shard: 0 for x in ranges}
    for band, shard in workers.items():
        loads[shard] += band.num_elements
    tolerated = _TOLERATED_LOAD * sum(loads.values()) / len(loads)
    while side and max(loads.values()) > tolerated:
        busiest = max(loads, key=loads.__getitem__)
        idlest = min(loads, key=loads.__getitem__)
        own = (band for band, shard in workers.items() if shard == busiest)
        smallest = min(own, key=lambda band: band.num_elements)
        if loads[idlest] + smallest.num_elements >= loads[busiest]:
            break
        workers[smallest] = idlest
        loads[busiest] -= smallest.num_elements
        loads[idlest] += smallest.num_elements
    return workers
