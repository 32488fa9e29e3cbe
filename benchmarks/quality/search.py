"""Tunes settings one at a time on seed 0, from the finished runs alone."""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from benchmarks.quality.cells import FIRST_RATE, Results, best_of, results_of
from benchmarks.quality.runs import Run
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from learner_client.train.settings import TrainSettings

RATE = "learning_rate"
BETA1 = "beta1"
MUON = "muon_momentum"
OUTER_RATE = "outer_learning_rate"
OUTER_MOMENTUM = "outer_momentum"
INTERVAL = "sync_interval"

_LADDERS: Final = {
    RATE: tuple(float(f"{FIRST_RATE * 2 ** (x / 2):.3g}") for x in range(-14, 15)),
    BETA1: (0.0, 0.3, 0.6, 0.8, 0.9, 0.95),
    MUON: (0.3, 0.6, 0.8, 0.9, 0.95, 0.98),
    OUTER_RATE: (0.001, 0.003, 0.006, 0.012, 0.025, 0.05, 0.1, 0.2, 0.3, 0.4, 0.55, 0.7, 0.9, 1.2),
    OUTER_MOMENTUM: (0.0, 0.3, 0.5, 0.6, 0.7, 0.8, 0.9),
    INTERVAL: (4, 6, 8, 12, 24),
}
"""The values that a search may try."""
_TRAINER = TrainSettings()
_RUN = RunSettings.from_recipe(CLASSIC)


def with_values(run: Run, values: Mapping[str, Any]) -> Run:
    """Sets fields of a run, settings of its trainer, and settings of its synchronizer by name.

    P follows H, unless both are given.
    """
    if INTERVAL in values:
        values = {"num_fragments": values[INTERVAL], **values}
    inner = dict(run.inner)
    changes = dict(run.changes)
    own = dict[str, Any]()
    for name, value in values.items():
        (own if hasattr(run, name) else inner if hasattr(_TRAINER, name) else changes)[name] = value
    unusual = [x for x in inner.items() if x[1] != getattr(_TRAINER, x[0])]
    return replace(run, inner=tuple(sorted(unusual)), changes=tuple(sorted(changes.items())), **own)


def value_of(run: Run, name: str) -> Any:  # noqa: ANN401
    """Reads what `with_values` sets."""
    usual = next(getattr(x, name) for x in (run, _TRAINER, _RUN) if hasattr(x, name))
    return dict(run.inner + run.changes).get(name, usual)


def halved(run: Run) -> Run:
    """Returns the run at half its inner rate."""
    return replace(
        run, learning_rate=_LADDERS[RATE][max(_LADDERS[RATE].index(run.learning_rate) - 2, 0)]
    )


def climb(run: Run, name: str, results: Results) -> Run:
    """Moves one setting until neither of its neighbouring values has a lower loss.

    Raises:
        NotYetError: the next runs of the search.
    """
    ladder = _LADDERS[name]
    for stride in (-1, 1):
        while 0 <= (place := ladder.index(value_of(run, name)) + stride) < len(ladder):
            other = with_values(run, {name: ladder[place]})
            if best_of([run, other], results) == 0:
                break
            run = other
    return run


def bracket(run: Run, results: Results) -> Run:
    """Tunes the inner rate with as few as three runs, for a model that cannot afford `climb`.

    It finds a rate that beats half and twice itself, and takes the rate of the ladder that is
    nearest to the minimum of the parabola through those three.

    Raises:
        NotYetError: the next runs of the search.
    """
    ladder = _LADDERS[RATE]
    place = ladder.index(run.learning_rate)
    assert 2 <= place < len(ladder) - 2, f"no learning rate is best for {run}"
    runs = [replace(run, learning_rate=ladder[place + x]) for x in (0, -2, 2)]
    if best := best_of(runs, results):
        return bracket(runs[best], results)
    middle, lower, higher = (x.loss for x in results_of(runs, results))
    curvature = lower + higher - 2 * middle
    offset = round((lower - higher) / curvature) if 0 < curvature < math.inf else 0
    return replace(run, learning_rate=ladder[place + offset])
