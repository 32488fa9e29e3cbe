"""The units of RDA in a fragment, cut into tiles that fit the processor's cache."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from decoupled_diloco.codecs.slabs import SLAB, Vector, part_of
from synchronizer_server.merge.norms import long_norm, row_norms

if TYPE_CHECKING:
    from decoupled_diloco.layout import Piece


class Granularity(StrEnum):
    """What RDA treats as one vector, with a norm and a direction of its own.

    TENSOR is the piece where a tensor is cut; ROW is a row along the first dimension of a piece
    with two dimensions or more (a piece with fewer is one row).
    """

    TENSOR = "tensor"
    FRAGMENT = "fragment"
    ROW = "row"


@dataclass(frozen=True, slots=True)
class Block:
    """``rows * columns`` elements at ``start``; row i is unit ``unit + i``, or a part of it."""

    start: int
    unit: int
    rows: int
    columns: int

    def of(self, vector: Vector) -> Tensor:
        """This block of a vector of the fragment, as `part_of` gives it: [rows, columns]."""
        return part_of(vector, self.start, self.rows * self.columns).view(self.rows, self.columns)

    def own(self, by_unit: Tensor) -> Tensor:
        """Its rows of a tensor that has one value for each unit of the fragment."""
        return part_of(by_unit, self.unit, self.rows)

    def tiles(self) -> Iterator[Block]:
        """Itself, or the slabs of its one long row."""
        for at in range(0, self.columns, SLAB):
            yield Block(self.start + at, self.unit, self.rows, min(SLAB, self.columns - at))

    def norms(self, vector: Vector) -> Tensor:
        """L2 norm of each of its rows in a vector of the fragment, fp64 [rows]."""
        if self.columns <= SLAB:
            return row_norms(self.of(vector))
        return long_norm(lambda: (tile.of(vector) for tile in self.tiles()))


def blocks_of(pieces: Sequence[Piece], granularity: Granularity) -> list[Block]:
    """Cuts a fragment into blocks of whole units: as many as fit a slab, or one longer one."""
    if granularity is Granularity.FRAGMENT:
        return [Block(0, 0, 1, sum(piece.num_elements for piece in pieces))]
    blocks, start, unit = [], 0, 0
    for piece in pieces:
        rows = piece.rows if granularity is Granularity.ROW else 1
        columns = piece.num_elements // rows
        step = max(1, SLAB // max(1, columns))
        blocks += [
            Block(start + row * columns, unit + row, min(step, rows - row), columns)
            for row in range(0, rows, step)
        ]
        start, unit = start + piece.num_elements, unit + rows
    return blocks


def unit_norms(blocks: Sequence[Block], vector: Vector) -> Tensor:
    """L2 norm of each unit, fp64 [units]. Non-finite exactly where an entry is non-finite."""
    return torch.cat([block.norms(vector) for block in blocks])
