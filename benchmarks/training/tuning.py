"""The one search that tunes every system, with AdamW and with Muon, on seed 0 and without faults.

Except as `TUNED`, this project has no search. It keeps the data-parallel job's inner settings.
"""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from benchmarks.training import plan
from benchmarks.training.plan import Row
from decoupled_diloco.recipes import FAST, RECIPES

Values = dict[str, Any]
LossOf = Callable[[Row], float]

_RATES: Final = (0.0018, 0.0025, 0.0035, 0.005, 0.007, 0.01, 0.014, 0.02, 0.028, 0.04, 0.056, 0.08)
_LADDERS: Final[dict[str, tuple[float, ...]]] = {
    "learning_rate": _RATES,
    "muon_momentum": (0.3, 0.5, 0.7, 0.8, 0.9, 0.95),
    "outer_rate": (0.2, 0.3, 0.4, 0.55, 0.7, 0.9, 1.2, 1.6),
    "sync_every": (2, 4, 6, 8, 12, 24),
    "sync_interval": (3, 4, 6, 8, 12, 24),
    "delay": (0, 1),
    "alpha": (0.0, 0.25, 0.5, 0.75),
    "outer_momentum": (0.1, 0.3, 0.5, 0.6, 0.7, 0.8, 0.9),
    "beta1": (0.0, 0.3, 0.6, 0.8, 0.9, 0.95),
}
_INNER: Final = {"learning_rate": 0.007, "beta1": 0.9}
_OUTER: Final = {"outer_rate": 0.55, "sync_every": 6, "delay": 1, "alpha": 0.0}
_STREAMING: Final = _INNER | _OUTER | {"outer_momentum": 0.7, "beta1": 0.8}
_FAST: Final = _INNER | {
    "outer_rate": RECIPES[FAST]["outer_learning_rate"],
    **{x: RECIPES[FAST][x] for x in ("outer_momentum", "outer_optimizer", "sync_interval")},
}
_MUON: Final = {"inner_optimizer": "muon", "muon_momentum": 0.8}
_FOR_MUON: Final[dict[str, Values]] = {
    plan.EQUAL: {"outer_optimizer": "nesterov", "sync_interval": 6, "outer_rate": 0.3},
    plan.CRASHING: {"sync_interval": 3, "outer_rate": 0.7, "outer_momentum": 0.3, "beta1": 0.3},
}
"""Where our searches with Muon begin. Single moves from the defaults would not get there."""


def starts_of(system: str) -> list[Values]:
    """Returns the values from which a system's searches begin. The first has AdamW."""
    if system == plan.TUNED:
        return [_FAST, _FAST | _MUON | {"learning_rate": 0.02}]
    first = _STREAMING if system in plan.STREAMING else _INNER
    return [first, first | _MUON]


def tune(system: str, situation: str, loss_of: LossOf) -> Values:
    """Returns the values of a system's best search. Trials pay for their optimizer's time."""
    trials = [tune_from(x, system, situation, loss_of) for x in starts_of(system)]
    best = min(trials, key=lambda x: loss if math.isfinite(loss := loss_of(x)) else math.inf)
    if system == plan.TUNED and situation == plan.CRASHING:
        return best.values | {x: plan.RECOMMENDED[x] for x in ("relay", "recover")}
    return best.values


def tune_from(start: Values, system: str, situation: str, loss_of: LossOf) -> Row:
    """Returns the best trial of one search. It has equal learners, as many as the situation has."""
    alike = situation if situation == plan.CRASHING else plan.EQUAL
    first = Row(system, start, alike, budget=plan.BUDGETS[alike])
    if system in plan.OURS and system != plan.TUNED:
        job = tune_from(start, plan.FREE_DDP, situation, loss_of)
        planned = plan.RECOMMENDED if system == plan.PLANNED else {}
        return replace(first, values=job.values | planned)
    if system == plan.TUNED and first.inner_optimizer == "muon":
        first = replace(first, values=start | _FOR_MUON[alike])
    elif situation == plan.CRASHING:
        first = replace(first, values=tune_from(start, system, plan.EQUAL, loss_of).values)
    return _search(first, loss_of)


def _search(best: Row, loss_of: LossOf) -> Row:
    """Moves each setting in turn while that lowers the final loss, and the inner rate again."""
    for name in (*_LADDERS, "learning_rate"):
        ladder = _LADDERS[name]
        for stride in (-1, 1) if name in best.values else ():
            while 0 <= (place := ladder.index(best.values[name]) + stride) < len(ladder):
                other = replace(best, values=best.values | {name: ladder[place]})
                if not loss_of(other) < loss_of(best):
                    break
                best = other
    return best
