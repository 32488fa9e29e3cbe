"""Plots a run's losses, restarts, learning rates and curves against the global step."""

import json
import math
import statistics
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import accumulate, groupby
from pathlib import Path
from typing import TYPE_CHECKING, Final

from decoupled_diloco.files import write_atomically, write_file
from decoupled_diloco.storage.curve_files import rows_of
from decoupled_diloco.telemetry.blocks import StepBlock, condensed
from decoupled_diloco.telemetry.stepping import GAP_FACTOR
from decoupled_diloco.text import printable
from decoupled_diloco.values.curves import Curve, Curves, rank_name
from diloco_fleet.report.records import RunMetrics
from diloco_fleet.run_files import FLEET

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

PLOT: Final = "curves.png"


_MAX_PLOTTED: Final = 12

_MAX_POINTS: Final = 2000
_MAX_NAMED: Final = 10
"""Further lines repeat the colours, and their names would crowd out the plot."""
_SMOOTHING_WINDOW_SHARE: Final = 0.02
_MIN_SMOOTHING_WINDOW: Final = 5
_MAX_SMOOTHING_WINDOW: Final = 1000
_LARGEST: Final = 1e100
_BREAK: Final = (math.nan, math.nan)


def draw_learning_rates(metrics: RunMetrics, title: str) -> Figure:
    """Returns the figure of ``learning_rate.png``, with one line per learner that has rates."""
    figure = new_figure(9, 3.5)
    axes = figure.subplots()
    for learner, blocks in metrics.step_blocks.items():
        # A block keeps its lowest and highest rate, so a repeated warm-up stays visible.
        joined = condensed([replace(block) for block in blocks if block.rates])
        if points := [(block.global_step, rate) for block in joined for rate in block.rates]:
            name = _legend_entry(metrics, learner)
            axes.plot(*zip(*points, strict=True), label=name, linewidth=1, alpha=0.8)
    axes.set(xlabel="global step", ylabel="inner learning rate", title=plot_text(title))
    axes.set_ylim(bottom=0.0)
    _add_grid_and_legend(axes)
    return figure


def _legend_entry(metrics: RunMetrics, learner: str) -> str | None:
    return plot_text(learner) if len(metrics.step_blocks) <= _MAX_NAMED else None


def _add_grid_and_legend(axes: Axes) -> None:
    axes.grid(visible=True, alpha=0.3)
    if axes.get_legend_handles_labels()[0]:
        axes.legend(loc="upper right", fontsize="small")


def new_figure(width: float, height: float) -> Figure:
    """Returns an empty figure, sized in inches. Avoids pyplot's display and global state."""
    from matplotlib.backends.backend_agg import FigureCanvasAgg
    from matplotlib.figure import Figure

    figure = Figure(figsize=(width, height), layout="constrained")
    FigureCanvasAgg(figure)
    return figure


def plot_text(text: str) -> str:
    """Escapes a name, so that Matplotlib does not read the part between two ``$`` as a formula."""
    return printable(text).replace("$", r"\$")


def plotted_values(curve: Curve) -> list[float]:
    """Returns the values without the largest floats, to which Matplotlib cannot scale an axis."""
    return [x.value if abs(x.value) < _LARGEST else math.nan for x in curve]


def save_figure(figure: Figure, path: Path) -> None:
    """Writes a PNG atomically.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    write_atomically(path, lambda temporary: figure.savefig(temporary, format="png", dpi=120))


def mark_gaps(axes: Axes, curve: Curve) -> None:
    """Marks the points that are not finite. A line would simply end before them."""
    gaps = (x.global_step for x in curve if math.isnan(x.value))
    for index, position in enumerate(gaps):
        axes.axvline(position, color="tab:red", alpha=0.35, label=None if index else "not finite")


def draw_losses(metrics: RunMetrics, title: str, gaps: Curve = ()) -> Figure:
    """Returns the figure of ``loss.png``.

    It has a smoothed line per learner, the evaluations as points, a mark at each of the ``gaps``,
    and below them a row per process that was restarted. A large fleet's processes are not named.
    """
    restarts = [
        (metrics.global_step_at(mark.time), plot_text(str(mark.values.get("process", ""))))
        for mark in metrics.marks_of(FLEET, "restart")
    ]
    if (num_rows := len({name for _, name in restarts})) > _MAX_NAMED:
        restarts = [(position, f"{num_rows} processes") for position, _ in restarts]
        num_rows = 1
    figure = new_figure(9, 5 + 0.2 * num_rows)
    if restarts:
        axes, rows = figure.subplots(2, 1, sharex=True, height_ratios=(20, num_rows))
        _draw_restarts(axes, rows, restarts)
    else:
        axes = rows = figure.subplots()
    evaluations = [entry for entry in metrics.evaluations if math.isfinite(entry.loss)]
    has_losses = any(x.num_losses for steps in metrics.step_blocks.values() for x in steps)
    for learner, steps in metrics.step_blocks.items():
        points = loss_curve(steps) if has_losses or evaluations else _step_curve(steps)
        name = _legend_entry(metrics, learner)
        axes.plot(*zip(*points, strict=True), label=name, linewidth=1.0, alpha=0.8)
    mark_gaps(axes, gaps)
    if evaluations:
        held_out = zip(*((x.global_step, x.loss) for x in evaluations), strict=True)
        axes.plot(*held_out, "ko-", label="held-out", linewidth=1.5, markersize=4)
        label = "loss (nats per token)"
    else:
        label = "training loss" if has_losses else "inner steps (no loss was reported)"
    axes.set(ylabel=label, title=plot_text(title))
    rows.set_xlabel("global step")
    _add_grid_and_legend(axes)
    return figure


def _step_curve(steps: Sequence[StepBlock]) -> list[tuple[float, float]]:
    """Returns (global step, inner steps so far) points, at most about 2000 of them."""
    counts = accumulate(x.count for x in steps)
    points = [(float(x.global_step), float(n)) for x, n in zip(steps, counts, strict=True)]
    return points[:: max(1, len(points) // _MAX_POINTS)] or [_BREAK]


def _draw_restarts(axes: Axes, rows: Axes, restarts: Sequence[tuple[int, str]]) -> None:
    """Marks the restarts in separate rows, so that the process names hide no curve."""
    names = sorted({name for _, name in restarts}, reverse=True)
    positions = [position for position, _ in restarts]
    for index, position in enumerate(sorted(set(positions))):
        label = None if index else "restart"
        axes.axvline(position, color="tab:red", linestyle=":", linewidth=1.0, label=label)
    heights = [names.index(name) for _, name in restarts]
    rows.plot(positions, heights, linestyle="", marker="^", markersize=4, color="tab:red")
    rows.set_yticks(range(len(names)), names, fontsize="x-small", color="tab:red")
    rows.set_ylim(-0.7, len(names) - 0.3)
    rows.grid(visible=True, alpha=0.3)


def _trailing_means(
    steps: Sequence[StepBlock], width: int, stride: int, longest_s: float
) -> Iterator[tuple[float, float]]:
    """Yields the mean of the last ``width`` losses, after every ``stride`` of them."""
    counts = [0, *accumulate(x.num_losses for x in steps)]
    sums = [0.0, *accumulate(x.loss_sum for x in steps)]
    plotted = -stride
    for end, step in enumerate(steps, 1):
        stood_still = end > 1 and step.time - steps[end - 2].time > longest_s * step.count
        if stood_still:
            yield _BREAK
        if stood_still or counts[end] - plotted >= stride or end == len(steps):
            plotted = counts[end]
            start = max(bisect_right(counts, counts[end] - width) - 1, 0)
            yield float(step.global_step), (sums[end] - sums[start]) / (counts[end] - counts[start])


def loss_curve(steps: Sequence[StepBlock]) -> list[tuple[float, float]]:
    """Returns (global step, loss) points of a trailing mean, at most about 2000 of them.

    A NaN point breaks the line at a long pause and at a process restart, where the mean also
    resets. Steps without a finite loss are skipped and do not break the line. Inner steps that
    share a global step are averaged into one point, or the line would zigzag vertically.
    """
    known = [step for step in steps if step.num_losses]
    if not known:
        return [_BREAK]
    num_losses = sum(step.num_losses for step in known)
    width = round(num_losses * _SMOOTHING_WINDOW_SHARE)
    width = min(max(width, _MIN_SMOOTHING_WINDOW), _MAX_SMOOTHING_WINDOW)
    stride = max(1, num_losses // _MAX_POINTS)
    longest_s = GAP_FACTOR * statistics.median(step.step_s / step.count for step in known)
    points: list[tuple[float, float]] = []
    for _, group in groupby(known, key=lambda step: step.process_run):
        points += [_BREAK] if points else []
        points += _trailing_means(list(group), width, stride, longest_s)
    return [
        (global_step, statistics.fmean(loss for _, loss in same))
        for global_step, same in groupby(points, key=lambda point: point[0])
    ]


def named(curves: Curves) -> dict[str, Curve]:
    """Returns every curve by its title, the losses first."""
    names = sorted(curves.evaluations, key=rank_name)
    titled = {f"evaluation {name}": curves.evaluations[name] for name in names}
    return ({"training loss": curves.training} if curves.training else {}) | titled


def write_curves(curves: Curves, folder: Path) -> None:
    """Writes ``curves.png`` with the first curves, and ``curve_points.json`` with all.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    titled = named(curves)
    points = {title: rows_of(curve) for title, curve in titled.items()}
    write_file(folder / "curve_points.json", json.dumps(points, ensure_ascii=False) + "\n")
    plotted = list(titled.items())[:_MAX_PLOTTED]
    num_columns = min(len(plotted), 2)
    num_rows = math.ceil(len(plotted) / num_columns)
    figure = new_figure(9, 3.2 * num_rows)
    if len(plotted) < len(titled):
        figure.suptitle(f"{len(plotted)} of {len(titled)} curves; curve_points.json has all")
    for number, (title, curve) in enumerate(plotted, 1):
        axes = figure.add_subplot(num_rows, num_columns, number)
        values = plotted_values(curve)
        axes.plot([x.global_step for x in curve], values, marker="." if len(curve) < 64 else "")
        mark_gaps(axes, curve)
        axes.set(title=plot_text(title), xlabel="global step")
        axes.grid(visible=True, alpha=0.3)
    save_figure(figure, folder / PLOT)
