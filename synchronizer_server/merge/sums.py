"""Sums the pushes of one site, so that a single vector can stand for all of them in the merge.

A site's sum is the weighted average of its pushes. For RDA, it is the mean of their directions
times the mean of their norms. The merge uses the mean of the norms in place of the sum's own norm.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple, Self

import numpy as np

from decoupled_diloco.kernels import Doubles, Sum, Term, Units, Vector
from synchronizer_server.merge.accumulate import MIN_NORM, MergeMethod, ratio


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
    """Returns the vector that stands for some pushes, or for the same range of each.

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
