"""Tables, trends and picture of `make quality`, of the cells that are complete."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from benchmarks.harness.output import spread
from benchmarks.paper.training import Trained
from benchmarks.quality.cells import (
    BATCH,
    HORIZON,
    SIDE_BY_SIDE,
    TRIED,
    Cell,
    Form,
    Measured,
    cells_of,
)
from benchmarks.quality.runs import H
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_NUM_HEADLINES: Final = 2
"""The first cells, undisturbed and under churn, are repeated above the tables."""
_AXES: Final = {HORIZON: "T/H", BATCH: "batch"}
_BEYOND: Final = 4

Complete = Mapping[Cell, Measured]
Points = Mapping[int, Sequence[float]]
"""Gaps of the seeds in per cent, by horizon or batch."""


def finite_spread(values: Sequence[float], digits: int) -> str:
    """Mean and standard deviation, unless a run has diverged."""
    if len(values) == 1:
        return f"{values[0]:.{digits}f}"
    return spread(values, digits) if all(map(math.isfinite, values)) else "diverged"


def _accuracy(runs: Sequence[Trained]) -> str:
    values = [100.0 * x.accuracy for x in runs if x.accuracy is not None]
    return spread(values) if values else "-"


def _line(cell: Cell, found: Measured) -> dict[str, str]:
    def mean(name: str) -> float:
        return statistics.fmean(getattr(x, name) for x in found.ours)

    run = found.run
    settings = found.run.trial().run
    return {
        "model": run.model,
        "run": cell.name,
        "T/H": f"{mean('merges'):.0f}",
        "batch": f"{run.learners} x {run.targets_per_step // run.learners}",
        "loss": finite_spread([x.loss for x in found.ours], 3),
        "data-parallel": finite_spread([x.loss for x in found.baselines], 3),
        "% above": finite_spread(found.gaps, 2),
        "accuracy, %": _accuracy(found.ours),
        "data-parallel, %": _accuracy(found.baselines),
        "participation": f"{mean('participation'):.2f}",
        "measured H": f"{mean('measured_h'):.1f}",
        "goodput": f"{mean('goodput'):.0%}",
        "recoveries": f"{mean('num_recoveries'):.1f}" if run.churn else "-",
        "tokens": f"{mean('num_tokens'):,.0f}",
        "inner rate": f"{run.learning_rate:g}",
        "outer": f"{settings.outer_learning_rate:g} / {settings.outer_momentum:g}",
    }


def _points(complete: Complete, table: str) -> Points:
    return {
        cell.run.steps // H if table == HORIZON else cell.run.batch: found.gaps
        for cell, found in complete.items()
        if cell.table == table
    }


def trend(points: Points, name: str) -> str:
    """Fits a power law to the mean gaps and extrapolates it, or explains why it cannot."""
    means = {x: statistics.fmean(gaps) for x, gaps in points.items()}
    if len(means) < 3 or not all(0.0 < gap < math.inf for gap in means.values()):
        return "No extrapolation: a power law takes three gaps or more, all above 0."
    far = _BEYOND * max(means)

    def fit(places: Sequence[int]) -> tuple[float, float]:
        slope, intercept = statistics.linear_regression(
            [math.log(x / far) for x in places], [math.log(means[x]) for x in places]
        )
        return slope, math.exp(intercept)

    power, gap = fit(list(means))
    if power >= 0.0:
        return "No extrapolation: the gap does not fall yet, as in runs that have hardly begun."
    others = [fit([x for x in means if x != left_out])[1] for left_out in means]
    return (
        f"The gap goes as ({name})^{power:.2f}. Extrapolated, not measured: {gap:.2f} % at "
        f"{name} = {far} ({min(others):.2f} to {max(others):.2f} % with one point left out)."
    )


def headline(found: Measured) -> str:
    """Gives the gap of a cell, unless its runs were too disturbed to count."""
    if any(abs((x.measured_h or 0.0) / H - 1.0) > 0.2 for x in found.ours):
        return "not judged, measured H is more than 20 % off; was the machine busy?"
    return f"{finite_spread(found.gaps, 2)} %."


def table_of(lines: Sequence[Mapping[str, str]]) -> str:
    """A table of the columns that have a value in some line."""
    names = [name for name in lines[0] if any(x[name] != "-" for x in lines)]
    return markdown_table(names, ([line[name] for name in names] for line in lines)).rstrip()


def markdown(form: Form, complete: Complete) -> str:
    """The headlines, and every table that has a line."""
    cells = cells_of(form)
    parts = [
        f"{len(complete)} of {len(cells)} cells. Held-out nats per byte or image; mean and "
        f"standard deviation over seeds {', '.join(map(str, form.seeds))}."
    ]
    for cell in cells[:_NUM_HEADLINES]:
        said = headline(complete[cell]) if cell in complete else "not measured yet."
        parts.append(f"Gap at T/H = {form.horizons[-1]}, {cell.name}: {said}")
    ordered = sorted(complete, key=lambda x: (x.run.model, x.run.steps, x.run.batch, x.name))
    for table in (SIDE_BY_SIDE, HORIZON, BATCH, TRIED):
        if lines := [_line(x, complete[x]) for x in ordered if x.table == table]:
            parts += [f"## {table}", table_of(lines)]
            if table in _AXES:
                parts.append(trend(_points(complete, table), _AXES[table]))
    return "\n\n".join(parts) + "\n"


def picture(complete: Complete) -> Figure:
    """The gap over horizon and batch."""
    figure = new_figure(9.0, 3.5)
    for axes, (table, name) in zip(figure.subplots(1, 2), _AXES.items(), strict=True):
        if points := _points(complete, table):
            axes.semilogx(list(points), [statistics.fmean(x) for x in points.values()], base=2)
            axes.plot(list(points), list(points.values()), "k.")
            axes.set_xticks(list(points), map(str, points))
        axes.set(xlabel=name, ylabel="% above data-parallel (dots: seeds)")
    return figure
