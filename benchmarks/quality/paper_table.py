"""The form `paper` of `make quality`: the paper's Table 2, at 20 tokens per parameter.

A fleet has the default recipe and the inner settings of its control, which is tuned data-parallel
training with the same inner optimizer and the same total batch. The small model takes as many steps
as the large one, and so as many merges. It serves for all searches but the control's rate.
"""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Final, NamedTuple

from benchmarks.paper.training import UNTIED_MILLION, UNTIED_SMALL
from benchmarks.quality.cells import Changes, Measured, NotYetError, Results, best_of, results_of
from benchmarks.quality.optimizers import SEEDS as ALL_SEEDS
from benchmarks.quality.runs import H, Run
from benchmarks.quality.search import (
    BETA1,
    INTERVAL,
    MUON,
    OUTER_MOMENTUM,
    OUTER_RATE,
    RATE,
    bracket,
    climb,
    value_of,
    with_values,
)
from decoupled_diloco.recipes import FAST, RECIPES, is_muon_enough

MAX_COST_OF_FAILURES: Final = 0.5
"""Required, in per cent of the calm fleet's loss. This bar and the next two precede all runs."""
MAX_GOODPUT: Final = 0.88
MAX_GAP: Final = 1.0
"""The aim for eight learners, in per cent of the control's loss."""

SEEDS: Final = ALL_SEEDS[:2]
STEPS: Final = 206 * H
BATCHES: Final = {UNTIED_MILLION: 8192, UNTIED_SMALL: 1024}
"""A smaller batch would not fit the budget: at 8,192, Muon already takes a third of a run."""
_PRECISIONS: Final = {UNTIED_MILLION: "bf16", UNTIED_SMALL: "fp32"}
MOMENTA: Final = {"adamw": BETA1, "muon": MUON}
"""By inner optimizer, the momentum that is tuned."""
_FIRST_RATES: Final = {"adamw": 0.005, "muon": 0.00707}

CONTROL = "Data-parallel"
TWO = "M = 2"
CALM = "M = 8"
FAILING = "M = 8, failures"
SEARCHED = "M = 8, searched"
NO_GRACE = "M = 8, no grace window"
SIXTEEN = "M = 16"
_DEFAULTS: Final = {"recipe": FAST, "learners": 8} | {
    name: value for name, value in RECIPES[FAST].items() if name != "num_fragments"
}
"""It leaves out P, which follows H."""
_FLEETS: Final[dict[str, Changes]] = {
    CONTROL: {},
    TWO: _DEFAULTS | {"learners": 2},
    CALM: _DEFAULTS,
    FAILING: _DEFAULTS | {"failures": True},
    NO_GRACE: _DEFAULTS | {"grace": False},
    SIXTEEN: _DEFAULTS | {"learners": 16},
}
_STARTS: Final[tuple[Changes, ...]] = (
    {},
    {INTERVAL: 4, OUTER_RATE: 0.7, OUTER_MOMENTUM: 0.3},
    {"outer_optimizer": "nesterov"},
)
"""The defaults, and two places that have suited Muon and that single moves would not reach."""


class Entry(NamedTuple):
    """A line of a table."""

    model: str
    optimizer: str
    name: str


def _control(model: str, optimizer: str, results: Results) -> Run:
    run = Run(model=model, steps=STEPS, batch=BATCHES[model], learning_rate=_FIRST_RATES[optimizer])
    run = with_values(run, {"inner_optimizer": optimizer, "precision": _PRECISIONS[model]})
    momentum = MOMENTA[optimizer]
    if model == UNTIED_SMALL:
        return climb(climb(climb(run, RATE, results), momentum, results), RATE, results)
    small = _control(UNTIED_SMALL, optimizer, results)
    return bracket(with_values(run, {momentum: value_of(small, momentum)}), results)


def _searched(optimizer: str, results: Results) -> Changes:
    """Returns the best settings of eight learners on the small model, apart from the inner rate."""
    calm = with_values(_control(UNTIED_SMALL, optimizer, results), _DEFAULTS)
    starts = [climb(with_values(calm, x), OUTER_RATE, results) for x in _STARTS]
    run = starts[best_of(starts, results)]
    names = (INTERVAL, MOMENTA[optimizer], OUTER_MOMENTUM, OUTER_RATE)
    for name in names:
        run = climb(run, name, results)
    return _DEFAULTS | {x: value_of(run, x) for x in ("outer_optimizer", *names)}


class PaperTable:
    """A `Suite`. Searches use seed 0, which is never reported."""

    def cells(self) -> Sequence[Entry]:
        """The required bar comes first, and short runs come last to fill an idle core."""
        groups = (
            (UNTIED_MILLION, (CALM, FAILING)),
            (UNTIED_MILLION, (CONTROL,)),
            (UNTIED_SMALL, (CONTROL, CALM, SEARCHED)),
            (UNTIED_MILLION, (TWO, SEARCHED)),
            (UNTIED_SMALL, (NO_GRACE, SIXTEEN)),
        )
        return [Entry(model, x, name) for model, names in groups for x in MOMENTA for name in names]

    def measure(self, cell: Entry, results: Results) -> Measured:
        """The result has no baselines, so that the required bar does not wait for the control."""
        run = _control(cell.model, cell.optimizer, results)
        if cell.name == SEARCHED:
            large = (Entry(UNTIED_MILLION, cell.optimizer, x) for x in (CALM, CONTROL))
            calm, control = (self.measure(x, results) for x in large)
            if fmean(gaps(calm, control)) <= MAX_GAP:
                raise NotYetError([])  # The defaults meet the aim, so there is no search.
        values = _searched(cell.optimizer, results) if cell.name == SEARCHED else _FLEETS[cell.name]
        run = with_values(run, values)
        if cell.optimizer == "muon" and run.learners and is_muon_enough(run.learners, run.steps):
            # A simulated fleet has no leader to decide this, as the recipe auto would.
            run = with_values(run, {"outer_optimizer": "nesterov"})
        return Measured(run, results_of((replace(run, seed=x) for x in SEEDS), results), [])


def gaps(found: Measured, baseline: Measured) -> list[float]:
    """Returns by how many per cent the loss is above the baseline's, seed by seed."""
    return replace(found, baselines=baseline.ours).gaps


PAPER: Final = PaperTable()
