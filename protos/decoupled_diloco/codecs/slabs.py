"""Vectors that are computed one slab at a time, such as decoded payloads and differences."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

import torch
from torch import Tensor

SLAB: Final = 1 << 17
"""Elements worked on at a time: all passes but the first stay in the processor's cache."""


class LazyVector:
    """An fp32 [n] that is computed where it is read. Not for several threads at a time.

    Args:
        num_elements: n.
        fill: writes the elements from an index on into a contiguous fp32 [at most `SLAB`].
    """

    def __init__(self, num_elements: int, fill: Callable[[int, Tensor], object]) -> None:
        self._num_elements = num_elements
        self._scratch: Tensor | None = None
        self.fill = fill

    def numel(self) -> int:
        """Returns n, like ``Tensor.numel``."""
        return self._num_elements

    def read(self, start: int, count: int) -> Tensor:
        """See `part_of`."""
        if self._scratch is None:
            self._scratch = torch.empty(min(SLAB, self._num_elements), dtype=torch.float32)
        out = part_of(self._scratch, 0, count)
        self.fill(start, out)
        return out


Vector = Tensor | LazyVector
"""fp32 [n] on the CPU."""


def part_of(vector: Vector, start: int, count: int) -> Tensor:
    """``count`` elements to read; of a lazy vector at most `SLAB`, valid until it is read again."""
    if isinstance(vector, LazyVector):
        return vector.read(start, count)
    return vector if count == vector.numel() else vector[start : start + count]


def slabs_of(vector: Vector) -> Iterator[tuple[int, Tensor]]:
    """Start and `part_of` of each slab, in order."""
    total = vector.numel()
    for start in range(0, total, SLAB):
        yield start, part_of(vector, start, min(SLAB, total - start))


def dense(vector: Vector) -> Tensor:
    """A lazy vector as a new tensor; a tensor as itself."""
    if not isinstance(vector, LazyVector):
        return vector
    whole = torch.empty(vector.numel(), dtype=torch.float32)
    for start, out in slabs_of(whole):
        vector.fill(start, out)
    return whole


def combine(operation: Callable[..., Tensor], left: Vector, right: Vector) -> Vector:
    """``torch.add`` or ``torch.sub`` of two vectors, which must not change while it is in use.

    Lazy, unless it fits into one slab.
    """
    assert left.numel() == right.numel(), "of one fragment"
    if left.numel() <= SLAB:
        return operation(dense(left), dense(right))

    def fill(start: int, out: Tensor) -> None:
        count = out.numel()
        operation(part_of(left, start, count), part_of(right, start, count), out=out)

    return LazyVector(left.numel(), fill)
