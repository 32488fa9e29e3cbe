"""Decides by its norm whether an outer gradient may be merged."""

from __future__ import annotations

import math
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

MAX_NORM: Final = 1e24
"""Norm above which nothing is accepted, bound or not: fp32 sums of such vectors may overflow."""


def check_norm(norm: float, norm_bound: float | None) -> float:
    """Returns the L2 norm of an outer gradient, if that may be merged.

    Args:
        norm: the norm, which is finite if all elements are.
        norm_bound: largest norm that is accepted; None leaves only `MAX_NORM`.

    Raises:
        DilocoError: ``NON_FINITE`` for NaN or infinity, ``NORM_BOUND`` for a norm above the bound.
    """
    if not math.isfinite(norm):
        raise DilocoError(
            Reason.NON_FINITE,
            "outer gradient holds NaN or infinity and is not merged; the learner's parameters have "
            "diverged: look at its loss and inner learning rate",
        )
    bound = MAX_NORM if norm_bound is None else min(norm_bound, MAX_NORM)
    if norm > bound:
        raise DilocoError(
            Reason.NORM_BOUND,
            f"norm {norm:.6g} of the outer gradient is above the bound {bound:.6g} and is not "
            "merged; look at the learner's loss, or raise the bound if such norms are usual",
            norm=norm,
            bound=bound,
        )
    return norm
