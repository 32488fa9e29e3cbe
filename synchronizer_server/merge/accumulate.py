"""Merges contributions into one outer gradient.

A plain average of nearly orthogonal vectors is shorter than each of them. Two methods keep the
length of one learner's outer gradient, for each unit (a tensor, a fragment or a row):

    rescaled = (sum w*|v| / sum w) * unit(sum w*v)
    rda      = (sum w*|v| / sum w) * unit(sum w*unit(v))

RDA (radial-directional averaging) is the paper's, from appendix D.2. It ignores how hard a site
pulls, so where sites pull against each other, the heavier one wins outright. The rescaled average
comes to rest where the average does.
"""

import math
from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple, Self

import numpy as np

from decoupled_diloco.kernels import Doubles, Sum, Term, Units, Vector
from decoupled_diloco.layout import Piece
from decoupled_diloco.outer.optimizer import Measuring, locally

MIN_DIRECTION: Final = 1e-6
"""Mean direction below which contributors cancel and are averaged instead."""

MIN_NORM: Final = 1e-30
"""Norm below which fp32 cannot resolve a direction: such a vector counts as zero for RDA."""

_MAX_RELATIVE_WEIGHT: Final = 2.0**20
_MAX_HELD_BYTES_PER_ELEMENT: Final = 8


class Granularity(StrEnum):
    """What a merge treats as one vector, with a norm and a direction of its own.

    TENSOR is the piece where a tensor is cut; ROW is a row along the first dimension of a piece
    with two dimensions or more (a piece with fewer is one row).
    """

    TENSOR = "tensor"
    FRAGMENT = "fragment"
    ROW = "row"


def units_of(pieces: Sequence[Piece], granularity: Granularity) -> Units:
    """Returns the units of a fragment with these pieces."""
    sizes = np.array([piece.num_elements for piece in pieces])
    if granularity is Granularity.FRAGMENT:
        return Units([sizes.sum()])
    if granularity is Granularity.TENSOR:
        return Units(sizes)
    rows = np.array([piece.rows for piece in pieces])
    return Units(np.repeat(sizes // rows, rows))


class MergeMethod(StrEnum):
    """How contributions are merged."""

    RESCALED = "rescaled"
    RDA = "rda"
    AVERAGE = "average"


class Accumulator:
    """Merges the contributions to one fragment in one round. Sums follow the order of arrival.

    Contributions stay in their wire format, so that the result is computed in one pass over few
    bytes. Once they take more memory than two fp32 vectors, they are folded into fp32 partial sums.
    That bounds memory and the work after the last arrival, and changes no bit of the result.

    Weights are relative to the first one, so the fp32 sums cannot overflow.

    Args:
        units: the units whose lengths are kept.
        method: how to merge.

    Attributes:
        total_weight: sum of the weights that were added.
    """

    def __init__(self, units: Units, method: MergeMethod) -> None:
        self.total_weight = 0.0
        self._units = units
        self._method = method
        self._weights: list[float] = []
        self._held_bytes = 0
        self._unit_weight = 0.0
        self._vectors: list[Term] = []
        self._directions: list[Term] = []
        self._norms = np.zeros(len(units))
        self._has_moved = np.zeros(len(units), dtype=np.bool_)

    def add(
        self,
        vector: Vector,
        weight: float,
        norms: Doubles | None = None,
        parts: Sequence[float] = (),
    ) -> None:
        """Adds one validated contribution, which must not change afterwards.

        Args:
            vector: outer gradient v of n finite elements.
            weight: its weight, finite and not negative; 0 merges nothing.
            norms: the norms of its units, where they are known; that saves a pass.
            parts: the weights of the contributions that it stands for; see `sum_of`.
        """
        assert len(vector) == self._units.ends[-1], "validated before"
        assert 0 <= weight < math.inf, "weights come from contribution_weight"
        if weight == 0:
            return
        self.total_weight += weight
        relative = self._relative(weight)
        self._vectors.append(Term(vector, relative))
        if self._method is not MergeMethod.AVERAGE:
            norms = Sum(vector, units=self._units).norms() if norms is None else norms
            is_resolved = norms >= MIN_NORM
            self._norms += relative * norms * is_resolved
            if self._method is MergeMethod.RDA:
                self._has_moved |= norms > 0
                self._directions.append(Term(vector, ratio(relative, norms, is_resolved)))
        self._weights += parts or [weight]
        self._held_bytes += vector.nbytes
        if self._held_bytes > _MAX_HELD_BYTES_PER_ELEMENT * len(vector):
            self._fold(1.0)

    def result(self, factor: float = 1.0) -> Sum:
        """Returns the merged outer gradient so far, times a factor: zeros without any weight."""
        return locally(self.summing(factor))

    def summing(self, factor: float) -> Measuring[Sum]:
        """Computes `result`."""
        units = self._units
        if not self._weights:
            return Sum(np.zeros(units.ends[-1], dtype=np.float32))
        total = self.total_weight / self._unit_weight
        if len(self._weights) == 1 or self._method is MergeMethod.AVERAGE:
            return Sum(*self._vectors, scale=factor / total)
        if self._method is MergeMethod.RESCALED:
            lengths = yield Sum(*self._vectors, units=units)
            # Averaging shortens orthogonal vectors by this factor. Any further loss of length
            # comes from sites that pull against each other, and restoring it would overshoot.
            most = self.total_weight / math.hypot(*self._weights)
            gain = ratio(self._norms, lengths, lengths >= MIN_NORM).clip(1.0, most)
            return Sum(*self._vectors, units=units, scale=factor * gain / total)
        lengths = yield Sum(*self._directions, units=units)
        has_direction = lengths >= MIN_DIRECTION * total
        scale = ratio(factor * self._norms / total, lengths, has_direction)
        merged = Sum(*self._directions, units=units, scale=scale)
        is_cancelled = self._has_moved & ~has_direction
        if not is_cancelled.any():
            return merged
        average = Term(Sum(*self._vectors).dense(), np.where(is_cancelled, factor / total, 0.0))
        return Sum(merged.dense(), average, units=units)

    def _relative(self, weight: float) -> float:
        """Returns a weight relative to the unit weight. An extreme weight becomes the new unit."""
        if self._unit_weight == 0:
            self._unit_weight = weight
        relative = weight / self._unit_weight
        if relative <= _MAX_RELATIVE_WEIGHT:
            return relative
        self._fold(1 / relative)
        self._norms /= relative
        self._unit_weight = weight
        return 1.0

    def _fold(self, scale: float) -> None:
        for terms in (self._vectors, self._directions):
            if terms:
                terms[:] = [Term(Sum(*terms, units=self._units, scale=scale).dense())]
        self._held_bytes = 0


def ratio(above: float | Doubles, below: Doubles, where: np.typing.NDArray[np.bool_]) -> Doubles:
    """Returns ``above / below`` where a condition holds, and 0 elsewhere."""
    ratios: Doubles = np.divide(above, below, out=np.zeros(below.shape), where=where)
    return ratios


class Summands(NamedTuple):
    """What the merge must know about the pushes in a sum.

    Attributes:
        weights: the weight of each push; all are positive.
        norms: the weighted mean of their norms, fp64 [units].
    """

    weights: Sequence[float]
    norms: Doubles

    @classmethod
    def of(cls, weights: Sequence[float], norms: Sequence[Doubles]) -> Self:
        """Builds the summands from each push's weight and the norms of its units."""
        total = math.fsum(weights)
        mean = np.zeros_like(norms[0])
        for weight, own in zip(weights, norms, strict=True):
            mean += weight / total * own
        return cls(tuple(weights), mean)

    @property
    def weight(self) -> float:
        """The weight of the sum."""
        return math.fsum(self.weights)

    def may_have(self, norms: Doubles) -> bool:
        """Whether a rounded sum of these pushes can have such norms, fp64 [units].

        Zero is a level of every codec, so rounding to the nearest level at most doubles a value.
        """
        return bool((norms <= 2.001 * self.norms + MIN_NORM).all())


def sum_of(
    vectors: Sequence[Vector],
    weights: Sequence[float],
    norms: Sequence[Doubles],
    units: Units,
    method: MergeMethod,
) -> Sum:
    """Returns the vector that stands for a site's pushes, or for the same range of each.

    That is their weighted average. For RDA, it is the mean of their directions times the mean of
    their norms. The merge uses the mean of the norms in place of the sum's own norm.

    Args:
        vectors: the outer gradients, each of n finite elements.
        weights: their weights.
        norms: for each, the norms of all units of the whole push.
        units: the units of the merge.
        method: how the round merges.
    """
    summands = Summands.of(weights, norms)
    shares = [weight / summands.weight for weight in weights]
    if method is not MergeMethod.RDA:
        return Sum(*map(Term, vectors, shares))
    factors = (ratio(share, x, x >= MIN_NORM) for share, x in zip(shares, norms, strict=True))
    return Sum(*map(Term, vectors, factors), units=units, scale=summands.norms)
