"""Shared parts of the benchmarks: interleaved repeats, ratios within a repeat, tables, plots."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

REPEATS: Final = 7


def interleaved(
    jobs: Mapping[str, Callable[[], object]], repeats: int = REPEATS
) -> dict[str, list[float]]:
    """Processor seconds of each job in each repeat, after one that warms up.

    Jobs take turns, so that a machine whose speed drifts treats them alike.
    """
    seconds: dict[str, list[float]] = {name: [] for name in jobs}
    for _ in range(1 + repeats):
        for name, job in jobs.items():
            began = time.process_time()
            job()
            seconds[name].append(time.process_time() - began)
    return {name: values[1:] for name, values in seconds.items()}


def ratios(above: Sequence[float], below: Sequence[float], factor: float = 1.0) -> list[float]:
    """``factor * above / below``, repeat by repeat."""
    return [factor * a / b for a, b in zip(above, below, strict=True)]


def summary(values: Sequence[float]) -> str:
    """Median, and range where there are several."""
    three = statistics.median(values), min(values), max(values)
    median, low, high = (f"{x:.0f}" if x >= 100 else f"{x:.3g}" for x in three)
    return f"{median} ({low} to {high})" if len(values) > 1 else median


def figures_table(figures: Mapping[str, Sequence[float]]) -> str:
    """A Markdown table with the `summary` of each figure's repeats."""
    return markdown_table(["", "measured"], [[name, summary(x)] for name, x in figures.items()])


def bars(label: str, values: Mapping[str, Sequence[float]]) -> Figure:
    """A bar at each median, a dot for each repeat."""
    figure = new_figure(8.0, 1.2 + 0.35 * len(values))
    axes = figure.subplots()
    for name, repeats in values.items():
        axes.barh(name, statistics.median(repeats), color="lightsteelblue")
        axes.plot(repeats, [name] * len(repeats), "k.")
    axes.invert_yaxis()
    axes.set_xlabel(label)
    return figure
