"""IsoLoCo's flattening of the singular values of a merged outer gradient (arXiv 2607.03011).

Each matrix is flattened in tiles. No tile crosses the end of a slab, so a shard needs no data from
another, and no bit depends on the number of shards. See docs/outer-optimizers.md.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from typing import ClassVar, Final, NamedTuple

import numpy as np

from decoupled_diloco.kernels import Floats, Sum, backend, linalg
from decoupled_diloco.layout import Piece
from decoupled_diloco.outer.optimizer import OuterOptimizer
from decoupled_diloco.values.versions import SLAB

_POLYNOMIAL: Final = tuple(np.float32(x) for x in (3.4445, -4.775, 2.0315))
_ITERATIONS: Final = 5
"""Muon's iteration. It maps singular values from 0.002 to 1 to between 0.68 and 1.21."""

MIN_NORM: Final = 1e-30
"""Norm below which fp32 cannot resolve a direction."""

Product = Callable[[Floats, Floats], Floats]


class Isoloco(OuterOptimizer):
    """Flattens the merged gradient, and then steps as Nesterov does."""

    defaults: ClassVar = {"outer_learning_rate": 0.7}
    # A new model first learns how frequent each token is. That is one direction of the output
    # layer, and flattening it away makes every learner's loss jump.
    vocabulary_warm_up = 3
    cpu_ns = 20.0  # with the default outer_tile

    @cached_property
    def _tiling(self) -> Tiling:
        return Tiling(self.pieces, self.run.outer_tile, self.start, self.stop)

    def merged(self, gradient: Sum) -> Sum:
        """See `OuterOptimizer`."""
        return Sum(self._tiling.flattened(gradient, self.flatten))

    def flatten(self, tile: Floats) -> None:
        """Calls `flatten`. A replay of an older tape has another product."""
        flatten(tile)


class Tile(NamedTuple):
    """A rectangle within a vector. Its row i begins at element ``start + i * stride``."""

    start: int
    rows: int
    columns: int
    stride: int

    def of(self, vector: Floats) -> Floats:
        """Returns it as a view of fp32 [n], transposed if it has more rows than columns."""
        shape = (self.rows, self.columns)
        view: Floats = np.ndarray(shape, np.float32, vector, 4 * self.start, (4 * self.stride, 4))
        return view.T if self.rows > self.columns else view


class Tiling:
    """The tiles of the two-dimensional pieces in a range of a fragment.

    Args:
        pieces: all pieces of the fragment.
        side: the limit of a tile's shorter side. The cost per element is proportional to it.
        start: the first element of the range, a multiple of `SLAB`.
        stop: the end of the range, a multiple of `SLAB` or the end of the fragment.

    Attributes:
        slabs: the tiles by the start of their slab. All offsets count from ``start``.
    """

    def __init__(self, pieces: Sequence[Piece], side: int, start: int, stop: int) -> None:
        self.slabs: defaultdict[int, list[Tile]] = defaultdict(list)
        end = -start
        for piece in pieces:
            origin = end
            end = end + piece.num_elements
            if len(piece.shape) != 2:
                continue
            for slab in range(max(origin, 0) // SLAB * SLAB, min(end, stop - start), SLAB):
                low = max(slab, origin) - origin
                high = min(slab + SLAB, end) - origin
                for rectangle in _rectangles(origin, piece.shape[1], low, high):
                    self.slabs[slab] += _cut(rectangle, side)

    def flattened(self, gradient: Floats | Sum, flatten: Callable[[Floats], None]) -> Floats:
        """Returns the range of a gradient as a new fp32 [n], with every tile flattened."""
        vector = gradient.dense() if isinstance(gradient, Sum) else gradient.copy()

        def work(start: int, stop: int) -> None:
            for slab in range(start, stop, SLAB):
                for tile in self.slabs.get(slab, ()):
                    flatten(tile.of(vector))

        backend.run_ranges(len(vector), work)
        return vector


def _rectangles(origin: int, width: int, low: int, high: int) -> Iterator[Tile]:
    """Covers the elements from ``low`` to before ``high`` of the matrix that begins at ``origin``.

    The first and last row may be partial, so that takes up to three rectangles side by side.
    """
    for left, right in pairwise(sorted({0, low % width, high % width, width})):
        top, bottom = (-((left - x) // width) for x in (low, high))
        yield Tile(origin + top * width + left, bottom - top, right - left, width)


def _cut(whole: Tile, side: int) -> Iterator[Tile]:
    """Cuts the shorter side evenly. A single row or column is flat already, and is left out."""
    shorter = min(whole.rows, whole.columns)
    count = -(-shorter // side)
    for i in range(count):
        low = shorter * i // count
        high = shorter * (i + 1) // count
        if high - low == 1:
            continue
        if shorter == whole.rows:
            yield whole._replace(start=whole.start + low * whole.stride, rows=high - low)
        else:
            yield whole._replace(start=whole.start + low, columns=high - low)


def flatten(matrix: Floats, product: Product = linalg.product) -> None:
    """Evens out the singular values of fp32 [k, n] in place, and keeps its norm; k is at most n.

    Newton and Schulz's iteration ``X = p(X X^T) X`` runs on the small matrix ``X X^T``, so only two
    products involve the long side. A matrix that is zero or not finite stays as it is.
    """
    unit = matrix.copy()
    norm = _norm(unit)
    if not MIN_NORM <= norm <= 1 / MIN_NORM:
        return
    unit *= np.float32(1 / norm)
    gram = product(unit, unit.T)
    total = factor = _polynomial(gram, product)
    for _ in range(_ITERATIONS - 1):
        gram = product(product(factor, gram), factor)
        factor = _polynomial(gram, product)
        total = product(factor, total)
    flat = product(total, unit)
    np.multiply(flat, np.float32(norm / _norm(flat)), out=matrix)


def _polynomial(gram: Floats, product: Product) -> Floats:
    constant, linear, quadratic = _POLYNOMIAL
    result = quadratic * product(gram, gram) + linear * gram
    result.ravel()[:: len(gram) + 1] += constant
    return result


def _norm(matrix: Floats) -> float:
    return math.sqrt(Sum(matrix.ravel()).squares()[0])
