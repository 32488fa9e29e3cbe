"""The one search that tunes every rival. This project gets the data-parallel job's rate."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Any, Final

from benchmarks.training import plan
from benchmarks.training.plan import Row

_LADDERS: Final[dict[str, tuple[float, ...]]] = {
    "learning_rate": (0.0012, 0.0018, 0.0025, 0.0035, 0.005, 0.007, 0.01, 0.014, 0.02, 0.028),
    "outer_rate": (0.2, 0.3, 0.4, 0.55, 0.7, 0.9, 1.2, 1.6),
    "sync_every": (2, 4, 6, 8, 12, 24),
    "delay": (0, 1),
    "alpha": (0.0, 0.25, 0.5, 0.75),
    "outer_momentum": (0.3, 0.5, 0.6, 0.7, 0.8, 0.9),
    "beta1": (0.0, 0.3, 0.6, 0.8, 0.9, 0.95),
}
_INNER: Final = {"learning_rate": 0.007, "beta1": 0.9}
_OUTER: Final = {"outer_rate": 0.55, "sync_every": 6, "delay": 1, "alpha": 0.0}
_STREAMING: Final = _INNER | _OUTER | {"outer_momentum": 0.7, "beta1": 0.8}


def tune(system: str, situation: str, loss_of: Callable[[Row], float]) -> dict[str, Any]:
    """Returns a system's values. Trials have equal learners, as many as the situation has."""
    if system == plan.PLANNED:
        return tune(plan.DEFAULTS, situation, loss_of) | plan.RECOMMENDED
    if system in plan.OURS:
        alike = situation if situation == plan.CRASHING else plan.EQUAL
        job = Row(plan.FREE_DDP, _INNER, alike, budget=plan.BUDGETS[alike])
        return _search(job, ["learning_rate"], loss_of)
    if situation == plan.CRASHING:
        values = tune(system, plan.EQUAL, loss_of)
        first = Row(system, values, situation, budget=plan.BUDGETS[situation])
    else:
        first = Row(system, _STREAMING if system in plan.STREAMING else _INNER)
    return _search(first, first.values, loss_of)


def _search(best: Row, names: Collection[str], loss_of: Callable[[Row], float]) -> dict[str, Any]:
    """Moves each setting in turn while that lowers the final loss, and the inner rate again."""
    for name in (*_LADDERS, "learning_rate"):
        ladder = _LADDERS[name]
        for stride in (-1, 1) if name in names else ():
            while 0 <= (place := ladder.index(best.values[name]) + stride) < len(ladder):
                other = replace(best, values=best.values | {name: ladder[place]})
                if not loss_of(other) < loss_of(best):
                    break
                best = other
    return best.values
