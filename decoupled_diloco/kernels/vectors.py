"""Encoded vectors and their linear combinations.

A `Sum` is evaluated in one pass over its terms, so no term is ever decoded as a whole.
"""

import copy
import sys
from array import array
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

from decoupled_diloco import memory
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import backend
from decoupled_diloco.kernels.formats import Buffers, Floats, Format, Kind, address_of
from decoupled_diloco.values.versions import SLAB

if sys.byteorder != "little":
    raise DilocoError(
        Reason.UNIMPLEMENTED,
        "payloads and digests are little-endian and this machine is not; use another machine",
    )

Doubles = NDArray[np.float64]

_NO_BYTES: Final = memoryview(bytearray())


def bytes_of(vector: NDArray[np.generic]) -> memoryview:
    """Returns the memory of a contiguous vector as bytes, without a copy."""
    return vector.view(np.uint8).data


@dataclass(frozen=True, slots=True, eq=False)
class Coded:
    """A vector of ``num_elements`` in the memory of an encoding."""

    num_elements: int
    buffers: Buffers

    @classmethod
    def of(cls, layout: Format, num_elements: int, data: memoryview) -> Self:
        """Wraps bytes that hold the scales and then the codes."""
        split = layout.scale_bytes(num_elements)
        return cls(num_elements, Buffers(*layout, data[:split], data[split:]))

    def __len__(self) -> int:
        return self.num_elements

    def within(self, start: int, stop: int) -> Coded:
        """Returns a range that starts at a block, without a copy."""
        kind, block, scales, codes = self.buffers
        layout = Format(kind, block)
        scales = scales[layout.scale_bytes(start) : layout.scale_bytes(stop)]
        codes = codes[layout.code_bytes(start) : layout.code_bytes(stop)]
        return Coded(stop - start, Buffers(kind, block, scales, codes))

    @property
    def nbytes(self) -> int:
        """Its size in memory, like that of an array."""
        return len(self.buffers.scales) + len(self.buffers.codes)


Vector = Floats | Coded


def _buffers_of(vector: Vector) -> Buffers:
    if isinstance(vector, Coded):
        return vector.buffers
    assert vector.dtype == np.float32, vector.dtype
    assert vector.ndim == 1, vector.shape
    return Buffers(Kind.FP32, 0, _NO_BYTES, bytes_of(vector))


class Units:
    """Consecutive parts of a vector, each with a norm and a factor of its own.

    Args:
        sizes: the number of elements of each unit; none is 0.

    Attributes:
        ends: the index after each segment. A segment is the part of a unit within one slab.
    """

    def __init__(self, sizes: Sequence[int] | NDArray[np.int64]) -> None:
        unit_ends = np.cumsum(sizes, dtype=np.int64)
        self.ends = np.union1d(unit_ends, np.arange(SLAB, unit_ends[-1], SLAB, dtype=np.int64))
        self._unit_of = self._own_units = np.searchsorted(unit_ends, self.ends)
        self._count = len(unit_ends)

    def __len__(self) -> int:
        return self._count

    def within(self, start: int, stop: int) -> Self:
        """Returns the units for a range of whole slabs. Norms and factors still cover all units."""
        part = copy.copy(self)
        is_inside = (self.ends > start) & (self.ends <= stop)
        part.ends = self.ends[is_inside] - start
        part._own_units = self._own_units[is_inside]
        return part

    def spread(self, factors: Sequence[float | Doubles]) -> Floats:
        """Turns each factor, or each set of one per unit, into a row with one per segment."""
        rows = np.empty((len(factors), len(self.ends)), np.float32)
        for k, given in enumerate(factors):
            rows[k] = given[self._own_units] if isinstance(given, np.ndarray) else given
        return rows

    def norms(self, squares: Doubles) -> Doubles:
        """Returns the L2 norm of each unit, from the `Sum.squares` of the whole vector."""
        return np.sqrt(np.bincount(self._unit_of, weights=squares), dtype=np.float64)


@lru_cache(maxsize=1024)
def _one_unit(num_elements: int) -> Units:
    return Units([max(num_elements, 1)])


class Term(NamedTuple):
    """A vector times a factor, or times one factor per unit."""

    vector: Vector
    factor: float | Doubles = 1.0


class Sum:
    """``scale * (factor * vector + factor * vector + ...)`` in fp32, from left to right.

    It is computed when a method asks for it. Its vectors must not change until then.

    Args:
        terms: at least one, all of the same length n. A plain vector has the factor 1.
        units: the units that factors and norms refer to; by default the whole vector is one.
        scale: one factor, or one per unit.
    """

    def __init__(
        self, *terms: Term | Vector, units: Units | None = None, scale: float | Doubles = 1.0
    ) -> None:
        weighted = [term if isinstance(term, Term) else Term(term) for term in terms]
        self._num_elements = len(weighted[0].vector)
        self.units = units = units or _one_unit(self._num_elements)
        self._vectors = [_buffers_of(x.vector) for x in weighted]
        self._factors = units.spread([*(x.factor for x in weighted), scale])

    def __len__(self) -> int:
        return self._num_elements

    def dense(self) -> Floats:
        """Returns it as a new fp32 [n]."""
        result = memory.empty(len(self), np.float32)
        backend.run_ranges(len(self), self._work(_buffers_of(result)))
        return result

    def write_to(self, out: Floats) -> bytes:
        """Writes it to fp32 [n], and returns the digests of the slabs, one after the other."""
        return backend.run_hashed(out, self._work(_buffers_of(out)))[1]

    def encode(self, layout: Format, residual: Floats | None = None) -> memoryview:
        """Returns its scales and codes. ``residual``, fp32 [n], receives the rounding error."""
        data = memory.empty(layout.num_bytes(len(self)), np.uint8).data
        self.encode_to(Coded.of(layout, len(self), data), residual)
        return data.toreadonly()

    def encode_to(self, out: Coded, residual: Floats | None = None) -> None:
        """Like `encode`, but into the writable memory of a vector of n elements."""
        backend.run_ranges(len(self), self._work(out.buffers, residual))

    def squares(self) -> Doubles:
        """Returns the sum of squares of each segment, fp64 [segments]."""
        squares = np.zeros(len(self.units.ends))
        backend.run_ranges(len(self), self._work(None, None, squares))
        return squares

    def norms(self) -> Doubles:
        """Returns the L2 norm of each unit, fp64 [units]. It is finite if the elements are."""
        return self.units.norms(self.squares())

    def _work(
        self, target: Buffers | None, residual: Floats | None = None, squares: Doubles | None = None
    ) -> Callable[[int, int], object]:
        """Returns the computation of a range."""
        size = len(self)
        if size and self.units.ends[-1] != size:
            raise ValueError(f"the units cover {self.units.ends[-1]} elements instead of {size}")
        vectors = array("q", [word for x in self._vectors for word in x.locate(size)])
        ends = self.units.ends
        return backend.bind(
            backend.load().combine,
            (self, vectors, target, residual, squares),
            len(self._vectors),
            len(ends),
            vectors.buffer_info()[0],
            address_of(self._factors, 4 * (len(self._vectors) + 1) * len(ends)),
            address_of(ends, 8 * len(ends)),
            *((0, 0, 0, 0) if target is None else target.locate(size, writes=True)),
            0 if residual is None else address_of(residual, 4 * size, writes=True),
            0 if squares is None else address_of(squares, 8 * len(ends), writes=True),
        )
