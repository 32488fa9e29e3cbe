"""The cells of `make quality` by importance, and which runs each needs, given those that exist.

Nothing is trained or remembered here. Learning rates follow from the finished runs alone, which is
why the suite can stop and resume after any run.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final, Protocol

from benchmarks.harness.output import SEEDS
from benchmarks.paper.training import Trained
from benchmarks.quality.runs import DENSE, MOE, VISION, H, Run
from decoupled_diloco.settings import RunSettings

Results = Mapping[Run, Trained]
Changes = Mapping[str, object]

SIDE_BY_SIDE = "Side by side"
HORIZON = "Horizon"
BATCH = "Batch"
TRIED = "What was tried"
FIRST_RATE: Final = 0.01
_MAX_HALF_OCTAVES: Final = 12
INT4: Final = {"codec_up": "int4", "codec_down": "int4"}


def _outer(rate: float, momentum: float) -> Changes:
    return {"outer_learning_rate": rate, "outer_momentum": momentum}


_DEFAULT: Final = _outer(RunSettings().outer_learning_rate, RunSettings().outer_momentum)
_OUTERS: Final = (_DEFAULT, _outer(0.6, 0.7), _outer(0.8, 0.4))
"""The default, best in `make paper-tuning`, and two larger steps, which short runs favor."""
_TRIED: Final = {
    "outer 0.6 / 0.7": _OUTERS[1],
    "outer 0.8 / 0.4": _OUTERS[2],
    "outer SGD": _outer(1.0, 0.0),
    "H = P = 6": {"sync_interval": 6, "num_fragments": 6},
    "H = 24": {"sync_interval": 24},
    "tau = 1": {"overlap": 1},
    "RDA by row": {"granularity": "row"},
    "RDA by fragment": {"granularity": "fragment"},
    "averaging": {"merge": "average"},
}


class Suite[C](Protocol):
    """Cells that are measured from finished runs."""

    def cells(self) -> Sequence[C]:
        """Returns the cells, the most important first."""

    def measure(self, cell: C, results: Results) -> Measured:
        """Returns the result of a cell, or raises `NotYetError` with the runs that it needs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Form:
    """The size of a suite.

    Attributes:
        horizon: T/H of most cells, and of the search for the outer optimizer.
        horizons: T/H of the trend, rising.
        batches: tokens of a step of all learners together; most cells have the first.
        outers: outer optimizers to choose from.
        is_whole: with M = 8 beyond the dense model, all kinds of churn, and what was tried.
    """

    horizon: int
    horizons: tuple[int, ...]
    batches: tuple[int, ...]
    seeds: tuple[int, ...] = SEEDS
    outers: tuple[Changes, ...] = _OUTERS
    is_whole: bool = True

    def cells(self) -> Sequence[Cell]:
        """See `Suite`."""
        return cells_of(self)

    def measure(self, cell: Cell, results: Results) -> Measured:
        """See `Suite`."""
        return measure(cell, self, results)


FORMS: Final = {
    "short": Form(
        horizon=25,
        horizons=(12, 25, 50),
        batches=(1024, 256, 2048),
        seeds=SEEDS[:2],
        outers=(_DEFAULT,),
        is_whole=False,
    ),
    "full": Form(horizon=100, horizons=(25, 50, 100, 200, 400), batches=(1024, 256, 4096)),
}


@dataclass(frozen=True, slots=True)
class Cell:
    """A line of a table; ``run`` is still without seed and learning rates.

    Its inner rate will be ``rate_factor`` times that of data-parallel.
    """

    table: str
    name: str
    run: Run
    rate_factor: float = 1.0


@dataclass(frozen=True, slots=True)
class Measured:
    """A cell's run as it was tuned, and per seed its result and that of data-parallel."""

    run: Run
    ours: list[Trained]
    baselines: list[Trained]

    @property
    def gaps(self) -> list[float]:
        """By how many per cent the loss is above data-parallel, seed by seed."""
        pairs = zip(self.ours, self.baselines, strict=True)
        return [100.0 * (ours.loss / theirs.loss - 1.0) for ours, theirs in pairs]


class NotYetError(Exception):
    """These runs come first."""

    def __init__(self, runs: list[Run]) -> None:
        self.runs = runs


def _with(run: Run, changes: Changes) -> Run:
    """The run's own settings take precedence."""
    return replace(run, changes=tuple(sorted({**changes, **dict(run.changes)}.items())))


def _side_by_side(run: Run) -> list[Cell]:
    name = f"M = {run.learners}"
    return [
        Cell(SIDE_BY_SIDE, name, run),
        Cell(SIDE_BY_SIDE, f"{name}, int4", _with(run, INT4)),
        Cell(SIDE_BY_SIDE, f"{name}, churn", replace(run, churn=True)),
    ]


def cells_of(form: Form) -> list[Cell]:
    """The headline first, then models and trends, then int4 and what was tried, the costly last."""
    usual = Run(model=DENSE, steps=form.horizon * H, batch=form.batches[0], learners=4)
    longest = replace(usual, steps=form.horizons[-1] * H)
    others = [replace(usual, model=x) for x in (MOE, VISION)]
    calm, int4, churn = _side_by_side(longest)
    calm_4, int4_4, churn_4 = zip(*map(_side_by_side, others), strict=True)
    eights = [replace(x, learners=8) for x in (usual, *others)]
    calm_8, int4_8, churn_8 = zip(*map(_side_by_side, eights), strict=True)
    cells = [calm, churn, *calm_4, _side_by_side(usual)[0], calm_8[0]]
    cells += [Cell(HORIZON, "M = 4", replace(usual, steps=x * H)) for x in form.horizons]
    cells += [Cell(BATCH, "M = 4", replace(usual, batch=x)) for x in sorted(form.batches)]
    cells += [int4, *int4_4]
    if form.is_whole:
        cells += [Cell(TRIED, "outer default", _with(usual, _DEFAULT))]
        cells += [Cell(TRIED, "outer 0.8 / 0.4", _with(longest, _OUTERS[2]))]
        cells += [Cell(TRIED, name, _with(usual, x)) for name, x in _TRIED.items()]
        cells += [Cell(TRIED, "outer rate decays", replace(usual, outer_decay=True))]
        cells += [Cell(TRIED, "inner momentum reset", replace(usual, momentum_reset=True))]
        cells += [Cell(TRIED, f"inner rate x {x:g}", usual, x) for x in (0.5, 2.0)]
        cells += [_side_by_side(replace(longest, learners=8))[0], *calm_8[1:]]
        cells += [*churn_4, *int4_8, *churn_8]
    return cells


def results_of(runs: Iterable[Run], results: Results) -> list[Trained]:
    """Returns the results of runs. Raises `NotYetError` for those that are missing."""
    runs = list(runs)
    if absent := [x for x in runs if x not in results]:
        raise NotYetError(absent)
    return [results[x] for x in runs]


def best_of(runs: list[Run], results: Results) -> int:
    """Index of the lowest loss, the first of equals; one that diverged is last."""
    losses = [x.loss if math.isfinite(x.loss) else math.inf for x in results_of(runs, results)]
    return losses.index(min(losses))


def tuned_baseline(run: Run, results: Results) -> Run:
    """Data-parallel for a run, at a learning rate that beats half and twice itself on seed 0.

    That one is then held against its neighbours at a factor of sqrt(2).

    Raises:
        NotYetError: the next runs of the search.
    """

    def best_near(place: int, stride: int) -> int:
        places = (place, place - stride, place + stride)
        return places[best_of([at(x) for x in places], results)]

    def at(half_octaves: int) -> Run:
        rate = float(f"{FIRST_RATE * 2 ** (half_octaves / 2):.3g}")
        return Run(model=run.model, steps=run.steps, batch=run.batch, learning_rate=rate)

    place = 0
    while (better := best_near(place, 2)) != place:
        place = better
        assert abs(place) <= _MAX_HALF_OCTAVES, f"no learning rate is best for {run}"
    return at(best_near(place, 1))


def _tuned_outer(run: Run, form: Form, results: Results) -> Changes:
    """The best for this model and M, at the usual horizon and batch, on seed 0."""
    if len(form.outers) == 1:
        return form.outers[0]
    usual = replace(run, steps=form.horizon * H, batch=form.batches[0])
    fleet = replace(tuned_baseline(usual, results), learners=run.learners)
    return form.outers[best_of([_with(fleet, x) for x in form.outers], results)]


def measure(cell: Cell, form: Form, results: Results) -> Measured:
    """The result of a cell.

    Raises:
        NotYetError: the runs that it needs next.
    """
    outer = _tuned_outer(cell.run, form, results)
    baseline = tuned_baseline(cell.run, results)
    run = _with(replace(cell.run, learning_rate=cell.rate_factor * baseline.learning_rate), outer)
    runs, baselines = ([replace(x, seed=s) for s in form.seeds] for x in (run, baseline))
    if run.churn:
        # How much a real fleet trains is known only afterwards: data-parallel gets as much.
        per_step = run.targets_per_step
        pairs = zip(baselines, results_of(runs, results), strict=True)
        baselines = [replace(x, steps=round(ours.num_tokens / per_step)) for x, ours in pairs]
    found = results_of(runs + baselines, results)
    return Measured(run, found[: len(runs)], found[len(runs) :])


def survey[C](form: Suite[C], results: Results) -> tuple[dict[C, Measured], list[Run]]:
    """The cells that are complete, and the runs that can be trained now, most important first."""
    complete = {}
    wanted = []
    for cell in form.cells():
        try:
            complete[cell] = form.measure(cell, results)
        except NotYetError as error:
            wanted += error.runs
    return complete, list(dict.fromkeys(wanted))


def runs_left[C](form: Suite[C], results: Results) -> list[Run]:
    """All that is still to be trained, if no search finds anything better than it has."""
    assumed = dict(results)
    while wanted := survey(form, assumed)[1]:
        run = wanted[0]
        # Fewer than planned under churn, so that its own data-parallel run is counted.
        num_tokens = (run.steps - run.churn) * run.targets_per_step
        assumed[run] = Trained(loss=math.inf, num_tokens=num_tokens, cpu_s=0.0)
    return [x for x in assumed if x not in results]
