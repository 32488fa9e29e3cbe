"""HeLoCo's correction of an outer gradient against the outer momentum (arXiv 2606.00271).

An outer gradient computed on old parameters may point against the run's current direction.
Staleness is judged by that direction, not by age. See docs/outer-optimizers.md.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import torch
from torch import Tensor

from synchronizer_server.merge.norms import vector_norm

if TYPE_CHECKING:
    from decoupled_diloco.layout import Piece

# The source's constants. With them its caps on beta (0.5) and lambda (1) are never reached.
_ALIGNED: Final = 0.2
_SHRINK: Final = 0.5
_KAPPA: Final = 3.0
_EPSILON: Final = 1e-8


def corrected(gradient: Tensor, buffer: Tensor, pieces: Sequence[Piece], mu: float) -> Tensor:
    """Corrects one contribution, piece by piece; none gets longer, and no argument is changed.

    With ``c = cos(D, m)`` and ``conf = |D| / (|D| + 3|m| + eps)``: from ``c = 0.2`` up D passes;
    below 0 it loses the share ``beta = -c*conf/2`` of its component along m; in between it is
    turned towards m by ``lambda = (1 - c)*conf`` and keeps its length.

    Args:
        gradient: D, an outer gradient against the newest published copy, fp32 [n], finite.
        buffer: b of `outer_step`, fp32 [n]; HeLoCo's momentum is ``m = (1 - mu)*b``.
        pieces: the fragment's pieces in order; their elements add up to n.
        mu: outer momentum, in [0, 1).

    Returns:
        A new fp32 [n].
    """
    result = gradient.clone()
    sizes = [piece.num_elements for piece in pieces]
    for part, history in zip(torch.split(result, sizes), torch.split(buffer, sizes), strict=True):
        _correct_in_place(part, history, mu)
    return result


def _correct_in_place(gradient: Tensor, buffer: Tensor, mu: float) -> None:
    norm, buffer_norm = vector_norm(gradient), vector_norm(buffer)
    momentum_norm = (1 - mu) * buffer_norm
    if min(norm, momentum_norm) < _EPSILON:
        return
    along = buffer.div(buffer_norm).mul_(norm)
    # |u + v|^2 = 2 + 2c for unit vectors. A long fp32 dot product is less exact than our norms,
    # and BLAS may round it by the alignment of memory, which a replay does not repeat.
    cosine = (vector_norm(gradient + along) / norm) ** 2 / 2 - 1
    confidence = norm / (norm + _KAPPA * momentum_norm + _EPSILON)
    if cosine < 0:
        gradient.add_(along, alpha=_SHRINK * confidence * cosine**2)
    elif cosine < _ALIGNED:
        turn = (1 - cosine) * confidence
        gradient.lerp_(along, turn).div_(math.sqrt(1 - 2 * turn * (1 - turn) * (1 - cosine)))
