"""HeLoCo's correction of an outer gradient against the outer momentum (arXiv 2606.00271).

An outer gradient computed on old parameters may point against the run's current direction.
Staleness is judged by that direction, not by age. This follows a summary of the paper, and the
description in github.com/agentenv/yeto. It steps once per round instead of once per push, so the
paper's results do not carry over.
"""

import math
from dataclasses import replace
from typing import Final

import numpy as np

from decoupled_diloco.kernels import Floats, Sum, Term, Units, Vector
from decoupled_diloco.outer.optimizer import Measuring, OuterOptimizer, OuterSettings, Push
from decoupled_diloco.settings import RunSettings

# The source's constants. With them its caps on beta (0.5) and lambda (1) are never reached.
_ALIGNED: Final = 0.2
_SHRINK: Final = 0.5
_KAPPA: Final = 3.0
_EPSILON: Final = 1e-8


class Heloco(OuterOptimizer):
    """Corrects each push, and looks ahead by a moving average of the merged gradients."""

    @classmethod
    def settings(cls, run: RunSettings) -> OuterSettings:
        """See `OuterOptimizer`."""
        return replace(super().settings(run), heloco=True)

    def push(self, push: Push, momentum: Floats) -> Measuring[Push]:
        """See `OuterOptimizer`."""
        vector = yield from correcting(push.vector, momentum, self.tensors, self.run.outer_momentum)
        return push._replace(vector=vector)


def correcting(gradient: Vector, buffer: Floats, pieces: Units, mu: float) -> Measuring[Floats]:
    """Corrects one contribution, piece by piece; none gets longer.

    With ``c = cos(D, m)`` and ``conf = |D| / (|D| + 3|m| + eps)``: from ``c = 0.2`` up D passes;
    below 0 it loses the share ``beta = -c*conf/2`` of its component along m; in between it is
    turned towards m by ``lambda = (1 - c)*conf`` and keeps its length.

    Args:
        gradient: D, an outer gradient against the newest published copy, of n finite elements.
        buffer: b of `OuterStep.apply`, fp32 [n]; HeLoCo's momentum is ``m = (1 - mu)*b``.
        pieces: the fragment's pieces.
        mu: outer momentum, in [0, 1).

    Returns:
        A new fp32 [n].
    """
    norms = yield Sum(gradient, units=pieces)
    buffer_norms = yield Sum(buffer, units=pieces)
    momentum_norms = (1 - mu) * buffer_norms
    is_used = np.minimum(norms, momentum_norms) >= _EPSILON
    # These factors give the buffer the length of the gradient.
    stretch = np.divide(norms, buffer_norms, out=np.zeros_like(norms), where=is_used)
    joint_norms = yield Sum(gradient, Term(buffer, stretch), units=pieces)
    own = np.ones_like(norms)
    along = np.zeros_like(norms)
    for i in np.flatnonzero(is_used):
        ratio = joint_norms[i] / norms[i]  # |u + v|^2 = 2 + 2c for unit vectors
        confidence = norms[i] / (norms[i] + _KAPPA * momentum_norms[i] + _EPSILON)
        own[i], along[i] = _mixture(ratio * ratio / 2 - 1, confidence)
    return Sum(Term(gradient, own), Term(buffer, along * stretch), units=pieces).dense()


def _mixture(cosine: float, confidence: float) -> tuple[float, float]:
    """Returns the factors of the gradient, and of the momentum at the gradient's length."""
    if cosine >= _ALIGNED:
        return 1.0, 0.0
    if cosine < 0:
        return 1.0, _SHRINK * confidence * cosine * cosine
    turn = (1 - cosine) * confidence
    length = math.sqrt(1 - 2 * turn * (1 - turn) * (1 - cosine))
    return (1 - turn) / length, turn / length
