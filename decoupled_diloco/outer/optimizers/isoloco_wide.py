"""IsoLoCo (arXiv 2607.03011) for wide models, at a cost that CPUs can bear.

Newton and Schulz's iteration takes fifteen products of the matrix's size. One step of a rational
iteration, such as Halley's, flattens as well with two products and an inverse. It maps each
singular value x, in units of their root mean square, to ``x / (x^2 + SHIFT) + SLOPE * x``.
"""

from __future__ import annotations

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
_NS_AT_MAX_SIDE: Final = 130.0  # from `make bench-flattening`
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
            flatten(gradient)
            return
        # A script that never chose flattening may prune or freeze single weights with a mask.
        is_moved = gradient != 0
        flatten(gradient)
        gradient *= is_moved


def flatten(matrix: Floats) -> None:
    """Evens out the singular values of fp32 [m, n] in place.

    Each band keeps its own norm. One that is zero or not finite stays as it is.
    """
    rows, columns = matrix.shape
    num_bands = math.ceil(min(rows, columns) / MAX_SIDE)
    for band in np.array_split(matrix, num_bands, axis=0 if rows <= columns else 1):
        _flatten_band(band)


def _flatten_band(matrix: Floats) -> None:
    norm = linalg.norm(matrix)
    if not MIN_NORM <= norm <= 1 / MIN_NORM:
        return
    rows, columns = matrix.shape
    matrix *= np.float32(math.sqrt(min(rows, columns)) / norm)
    if rows <= columns:
        flat = linalg.product(_whitener(matrix), matrix, rounds=True)
    else:
        flat = linalg.product(matrix, _whitener(matrix.T), rounds=True)
    np.multiply(flat, np.float32(norm / linalg.norm(flat)), out=matrix)


def _whitener(wide: Floats) -> Floats:
    """Returns ``(X X^T + SHIFT)^-1 + SLOPE`` as [k, k], for X of [k, n] with squared norm k."""
    diagonal = np.diag_indices(len(wide))
    shifted = linalg.gram(wide, rounds=True)
    shifted[diagonal] += np.float32(SHIFT)
    try:
        result = linalg.gram(linalg.inverse_factor(shifted).T, rounds=True)
    except ArithmeticError:
        # Rounding errors grow with k. If they ever outweigh the shift, the run must still go on.
        logger.warning("a matrix of %d by %d is merged without flattening", *wide.shape)
        result = np.zeros_like(shifted)
    result[diagonal] += np.float32(SLOPE)
    return result
