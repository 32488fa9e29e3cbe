"""The one search that tunes every system."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from benchmarks.training.plan import ALONE, FREQUENT, GUIDE, TARGET_STEPS, TORCHFT, Row

_LADDERS: Final[dict[str, tuple[float, ...]]] = {
    "learning_rate": (0.0018, 0.0025, 0.0035, 0.005, 0.007, 0.01, 0.014, 0.02, 0.028, 0.04),
    "beta1": (0.0, 0.3, 0.6, 0.8, 0.9, 0.95),
    "outer_rate": (0.2, 0.3, 0.4, 0.55, 0.7, 0.9, 1.2),
    "outer_momentum": (0.3, 0.5, 0.6, 0.7, 0.8, 0.9),
    "alpha": (0.0, 0.5),
    "sync_every": (6, 12, 24, 48),
}
_FIRST: Final = {"beta1": 0.8, "learning_rate": 0.007}
_FIRST_OUTER: Final = {"sync_every": 12, "alpha": 0.0, "outer_momentum": 0.7, "outer_rate": 0.7}


def length_of(system: str) -> int:
    """Returns the time of a trial, which is about that to the target."""
    return TARGET_STEPS if system == ALONE else 1200


def tune(system: str, loss_of: Callable[[Row], float]) -> dict[str, Any]:
    """Moves each setting in turn until neither neighbouring value has a lower loss."""
    if system == FREQUENT:  # It shows the effect of H alone.
        return tune(GUIDE, loss_of)
    best = (_FIRST_OUTER if system == TORCHFT else {}) | _FIRST
    for name in best:
        ladder = _LADDERS[name]
        for stride in (-1, 1):
            while 0 <= (place := ladder.index(best[name]) + stride) < len(ladder):
                other = best | {name: ladder[place]}
                if not loss_of(Row(system, other)) < loss_of(Row(system, best)):
                    break
                best = other
    return best
