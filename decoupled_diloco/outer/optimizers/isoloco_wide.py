"""IsoLoCo (arXiv 2607.03011) for wide models, at a cost that CPUs can bear.

Newton and Schulz's iteration takes fifteen products of the matrix's size. One step of a rational
iteration, such as Halley's, flattens as well with two products and an inverse. It maps each
singular value x, in units of their root mean square, to ``x / (x^2 + SHIFT) + SLOPE * x``.
"""

import logging
import math
from typing import Final

import numpy as np

from decoupled_diloco.kernels import Floats, linalg
from decoupled_diloco.outer.optimizer import OuterOptimizer
from decoupled_diloco.outer.optimizers.isoloco import MIN_NORM, Isoloco
from decoupled_diloco.recipes import CLASSIC

logger = logging.getLogger(__name__)

SHIFT: Final = 1 / 4
SLOPE: Final = 1 / 8
"""With these, singular values from 0.2 to 10 end between 0.69 and 1.35."""

MAX_SIDE: Final = 2048
"""A matrix whose shorter side is longer is flattened in bands. That bounds the cost per element."""
_NS_AT_MAX_SIDE: Final = 130.0  # from `make bench-flattening` on a slow processor, a 2 GHz Xeon
_NS_WHEN_NARROW: Final = 35.0  # the passes over a matrix, which its products then hardly exceed


class IsolocoWide(OuterOptimizer):
    """Flattens each matrix of the merged gradient, and then steps as Nesterov does."""

    defaults = Isoloco.defaults
    vocabulary_warm_up = Isoloco.vocabulary_warm_up
    matrix_is_thread_safe = True
    work_vectors = 2

    @classmethod
    def matrix_ns(cls, width: int) -> float:
        """See `OuterOptimizer`."""
        return max(_NS_AT_MAX_SIDE * min(width / MAX_SIDE, 1.0), _NS_WHEN_NARROW)

    def matrix(self, gradient: Floats) -> None:
        """See `OuterOptimizer`. Except under `CLASSIC`, elements that are zero stay zero."""
        if self.run.recipe == CLASSIC:
            self.flatten(gradient)
            return
        # A script that never chose flattening may prune or freeze single weights with a mask.
        is_moved = gradient != 0
        self.flatten(gradient)
        gradient *= is_moved

    def flatten(self, matrix: Floats) -> None:
        """Calls `flatten`. A replay of an older tape has other arithmetic."""
        flatten(matrix)


def flatten(matrix: Floats) -> None:
    """Evens out the singular values of fp32 [m, n] in place.

    Each band keeps its own norm. One that is zero or not finite stays as it is.
    """
    for band in bands_of(matrix):
        _flatten_band(band)


def bands_of(matrix: Floats) -> list[Floats]:
    """Cuts the shorter side evenly, into views of at most `MAX_SIDE`."""
    rows, columns = matrix.shape
    num_bands = math.ceil(min(rows, columns) / MAX_SIDE)
    return np.array_split(matrix, num_bands, axis=0 if rows <= columns else 1)


def _flatten_band(band: Floats) -> None:
    norm = linalg.norm(band)
    if not MIN_NORM <= norm <= 1 / MIN_NORM:
        return
    wide = band if len(band) <= band.shape[1] else band.T
    unit = np.float32(math.sqrt(len(wide)) / norm)
    flat = wide * unit
    factor = np.zeros((len(wide), len(wide)), np.float32)
    np.fill_diagonal(factor, SHIFT)
    linalg.add_gram(flat, 1.0, factor)
    try:
        linalg.invert_factor(factor)
    except ArithmeticError:
        # Rounding errors grow with the side. If they ever outweigh the shift, the run must go on.
        logger.warning("a matrix of %d by %d is merged without flattening", *band.shape)
        return
    # With this factor M, the inverse of X X^T + SHIFT is M^T M.
    linalg.multiply(factor, flat)
    linalg.multiply(factor, flat, transposed=True)
    wide *= SLOPE * unit
    flat += wide
    np.multiply(flat, np.float32(norm / linalg.norm(flat)), out=wide)
