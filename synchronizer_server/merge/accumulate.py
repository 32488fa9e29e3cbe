"""Merging contributions into one outer gradient: weighted average and RDA (paper section 2).

RDA (radial-directional averaging) keeps the length of one learner's outer gradient where a plain
average of nearly orthogonal vectors would shrink it: per unit (a tensor, a fragment or a row),

    merged = (sum w*|v| / sum w) * unit(sum w*unit(v)).

Both methods run incrementally: every contribution goes once into running sums and is then free, so
memory does not depend on the number of contributors.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor

from decoupled_diloco.codecs.slabs import Vector, part_of, slabs_of
from synchronizer_server.merge.norms import row_norms
from synchronizer_server.merge.units import Block, Granularity, blocks_of, unit_norms

if TYPE_CHECKING:
    from decoupled_diloco.layout import Piece

MIN_DIRECTION: Final = 1e-6
"""Mean direction below which contributors cancel and are averaged instead."""

MIN_NORM: Final = 1e-30
"""Norm below which fp32 cannot resolve a direction: such a vector counts as zero for RDA."""

_MAX_RELATIVE_WEIGHT: Final = 2.0**20


class MergeMethod(StrEnum):
    """How contributions are merged."""

    RDA = "rda"
    AVERAGE = "average"


def blocks_for(
    pieces: Sequence[Piece], method: MergeMethod, granularity: Granularity
) -> list[Block]:
    """The units of a merge; an average has only one."""
    return blocks_of(pieces, granularity if method is MergeMethod.RDA else Granularity.FRAGMENT)


class Accumulator:
    """Merges the contributions to one fragment in one round, in order of arrival.

    That order is the order of the fp32 sums. ``add`` works in place, one slab at a time.
    Memory: one fp32 [n] for AVERAGE, two for RDA. The second is the price of the fall-back: the
    average of vectors that cancel cannot be had from their directions, and only the last arrival
    shows that they cancel; it costs one more in-place pass per arrival, and keeps the fall-back
    exact. The sums use weights relative to the first one (so the first arrival is kept as it came:
    a single contributor is merged into exactly itself, and fp32 sums cannot overflow).

    Args:
        pieces: the fragment's pieces in order; their elements add up to n.
        method: how to merge.
        granularity: the unit of RDA; without effect for AVERAGE.

    Attributes:
        num_contributions: contributions added, those of weight 0 included.
        total_weight: sum of their weights.
    """

    def __init__(
        self, pieces: Sequence[Piece], method: MergeMethod, granularity: Granularity
    ) -> None:
        num_elements = sum(piece.num_elements for piece in pieces)
        self.num_contributions = 0
        self.total_weight = 0.0
        self._num_weighted = 0
        self._unit_weight = 0.0
        # Not zeroed: the first arrival writes them, while each slab is in the cache anyway.
        self._vectors = torch.empty(num_elements)
        self._directions = torch.empty(num_elements) if method is MergeMethod.RDA else None
        self._blocks = blocks_for(pieces, method, granularity)
        self._norms = torch.zeros(sum(block.rows for block in self._blocks), dtype=torch.float64)

    def add(self, vector: Vector, weight: float, lengths: Tensor | None = None) -> None:
        """Adds one contribution that has been validated whole; ``vector`` is not kept.

        Args:
            vector: outer gradient v, fp32 [n], finite.
            weight: its weight, finite and not negative; 0 merges nothing.
            lengths: its `unit_norms`, where they are known; that saves a pass.
        """
        assert vector.numel() == self._vectors.numel(), "validated before"
        assert 0 <= weight < math.inf, "weights come from contribution_weight"
        self.num_contributions += 1
        if weight == 0:
            return
        self.total_weight += weight
        relative = self._relative(weight)
        if self._directions is None:
            for start, part in slabs_of(vector):
                self._add_part(part_of(self._vectors, start, part.numel()), part, relative)
        else:
            lengths = unit_norms(self._blocks, vector) if lengths is None else lengths
            self._add_units(self._directions, vector, relative, lengths)
        self._num_weighted += 1

    def result(self) -> Tensor:
        """The merged outer gradient so far, as a new fp32 [n]; zeros where the weight is 0."""
        if self._num_weighted == 0:
            return torch.zeros_like(self._vectors)
        if self._num_weighted == 1:
            return self._vectors.clone()
        total = self.total_weight / self._unit_weight
        if self._directions is None:
            return self._vectors / total
        merged = torch.empty_like(self._vectors)
        for block in self._blocks:
            directions, norms = block.of(self._directions), block.own(self._norms)
            lengths = row_norms(directions)
            cancelled = lengths < MIN_DIRECTION * total
            scales = (norms / total / lengths).masked_fill_(cancelled, 0).float()
            target = block.of(merged)
            torch.mul(directions, scales[:, None], out=target)
            if bool(cancelled.any()):
                target[cancelled] = block.of(self._vectors)[cancelled] / total
        return merged

    def _relative(self, weight: float) -> float:
        """Weight over the weight that counts as 1, which grows where the ratio becomes absurd."""
        if self._unit_weight == 0:
            self._unit_weight = weight
        relative = weight / self._unit_weight
        if relative <= _MAX_RELATIVE_WEIGHT:
            return relative
        sums = [self._vectors, self._norms]
        if self._directions is not None:
            sums.append(self._directions)
        for tensor in sums:
            tensor.mul_(1 / relative)
        self._unit_weight = weight
        return 1.0

    def _add_part(self, total: Tensor, part: Tensor, weight: float) -> None:
        if self._num_weighted == 0:
            total.copy_(part)
        else:
            total.add_(part, alpha=weight)

    def _add_units(
        self, directions: Tensor, vector: Vector, weight: float, lengths: Tensor
    ) -> None:
        """Adds w*v, w*|v| and w*unit(v) of every unit, reading v once."""
        is_zero = lengths < MIN_NORM
        self._norms.add_(lengths.masked_fill(is_zero, 0), alpha=weight)
        factors = (weight / lengths).masked_fill_(is_zero, 0).float()[:, None]
        for block in self._blocks:
            own = block.own(factors)
            for tile in block.tiles():
                part, target = tile.of(vector), tile.of(directions)
                self._add_part(tile.of(self._vectors), part, weight)
                if self._num_weighted == 0:
                    target.zero_()
                target.addcmul_(part, own)
