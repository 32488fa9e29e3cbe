"""Cuts a matrix into bands, the units in which shards divide the work on matrices.

A wide matrix is cut between its rows, and a tall one between its columns. The bands of a tall one
are interleaved in the fragment. *Band order* numbers the fragment's elements as if each band lay in
one piece, row by row. In that order, what a range holds of a band is always one interval.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np

from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Range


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

    def worker(self, ranges: Sequence[Range]) -> int:
        """Returns the shard that changes it: the one whose range has its middle in band order.

        No shard therefore works on more elements than its range and one band have together.
        """
        middle = self.ordered_start + (self.num_elements - 1) // 2
        return next(x.shard for x in ranges if x.start <= middle < x.stop)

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
    shorter = min(rows, columns)
    count = math.ceil(shorter / side) if side else 1
    lengths = (shorter // count + (i < shorter % count) for i in range(count))
    for low, high in pairwise(accumulate(lengths, initial=0)):
        if rows <= columns:
            yield Band(start + low * columns, high - low, columns, columns, start + low * columns)
        else:
            yield Band(start + low, rows, high - low, columns, start + low * rows)
