"""Plots a scenario's timeline: inner steps per learner, merges, faults and leaders."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from decoupled_diloco.telemetry.stepping import stepping_intervals
from diloco_fleet.chaos.record import Record
from diloco_fleet.chaos.result import RESULT_NAME, Result
from diloco_fleet.chaos.targets import is_learner
from diloco_fleet.report.lineage import leaderships
from diloco_fleet.report.plots import new_figure, plot_text, save_figure
from diloco_fleet.report.records import RunMetrics

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_TALLEST_FAULTS: Final = 60.0
"""Maximum height of the faults panel in inches. Thousands of rows would not fit an image."""

_COLORS: Final = ("tab:blue", "tab:orange", "tab:green", "tab:purple", "tab:brown", "tab:cyan")


def write_timeline(folder: Path, result: Result, metrics: RunMetrics) -> None:
    """Writes ``chaos.png`` atomically.

    Raises:
        DilocoError: DISK_FULL or STORAGE_FAILED.
    """
    save_figure(draw_timeline(result, metrics), folder / f"{RESULT_NAME}.png")


def draw_timeline(result: Result, metrics: RunMetrics) -> Figure:
    """Returns the figure. Its time axis is in seconds since the fleet became steady."""
    learners = sorted(name for name in metrics.steps if is_learner(name))
    injected = [record for record in result.records if record.began_s is not None]
    rows_of_faults = min(0.3 * len(injected), _TALLEST_FAULTS)
    heights = (2.2, 0.35 * len(learners) + 0.4, rows_of_faults + 0.4, 0.9)
    figure = new_figure(10, sum(heights) + 1.2)
    steps, stepping, faults, leader = figure.subplots(4, 1, sharex=True, height_ratios=heights)
    _draw_steps(steps, result, metrics, learners)
    _draw_stepping(stepping, result, metrics, learners)
    _draw_faults(faults, injected, result)
    _draw_leader(leader, result, metrics)
    steps.set_title(f"{plot_text(result.scenario.name)}: {result.verdict}")
    leader.set_xlabel("seconds since the fleet was steady")
    leader.set_xlim(0.0, max(result.end - result.begin, 1.0))
    for axes in (steps, stepping, faults, leader):
        axes.grid(visible=True, axis="x", alpha=0.3)
        axes.vlines(
            [record.began_s or 0.0 for record in injected], 0.0, 1.0,
            transform=axes.get_xaxis_transform(), colors="tab:red", linestyles=":", linewidth=0.8,
        )  # fmt: skip
    return figure


def _draw_steps(axes: Axes, result: Result, metrics: RunMetrics, learners: Sequence[str]) -> None:
    """Plots cumulative inner steps and merges. A flat line is a stall."""
    for name in learners:
        times = [step.time - result.begin for step in metrics.steps[name]]
        inside = [time for time in times if time >= 0.0]
        axes.plot(inside, range(1, len(inside) + 1), label=plot_text(name), linewidth=1.0)
    merges = sorted(entry.time - result.begin for entry in metrics.rounds)
    inside = [time for time in merges if time >= 0.0]
    axes.plot(inside, range(1, len(inside) + 1), "k--", label="merges", linewidth=1.2)
    axes.set_ylabel("inner steps, merges")
    axes.legend(loc="upper left", fontsize="x-small")


def _draw_stepping(
    axes: Axes, result: Result, metrics: RunMetrics, learners: Sequence[str]
) -> None:
    """Draws a bar for each interval in which a learner was in an inner step."""
    for row, name in enumerate(learners):
        bars = [
            (begin - result.begin, end - begin)
            for begin, end in stepping_intervals(metrics.steps[name])
        ]
        axes.broken_barh(bars, (row - 0.35, 0.7), color=_COLORS[row % len(_COLORS)])
    _label_rows(axes, "stepping", [plot_text(x) for x in learners])


def _draw_faults(axes: Axes, injected: Sequence[Record], result: Result) -> None:
    """Draws each fault in red while it lasts, then in yellow until recovery."""
    end_s = result.end - result.begin
    for row, record in enumerate(injected):
        began_s = record.began_s or 0.0
        healed_s = end_s if record.healed_s is None else record.healed_s
        as_before_s = end_s if record.recovered_s is None else record.recovered_s
        shown_s = max(healed_s - began_s, 0.002 * end_s)
        bars = [(began_s, shown_s), (began_s + shown_s, max(as_before_s - began_s - shown_s, 0.0))]
        axes.broken_barh(bars, (row - 0.35, 0.7), color=["tab:red", "gold"])
    _label_rows(
        axes, "faults", [f"{x.fault.fault} {', '.join(sorted(x.affected))}" for x in injected]
    )


def _draw_leader(axes: Axes, result: Result, metrics: RunMetrics) -> None:
    """Draws the leader of each term."""
    terms = leaderships(metrics)
    names = sorted({term.synchronizer for term in terms})
    ends = [*(term.time for term in terms[1:]), result.end]
    for term, end in zip(terms, ends, strict=False):
        row = names.index(term.synchronizer)
        bar = [(term.time - result.begin, max(end - term.time, 0.0))]
        axes.broken_barh(bar, (row - 0.35, 0.7), color=_COLORS[term.term % len(_COLORS)])
    _label_rows(axes, "leader", names)


def _label_rows(axes: Axes, title: str, names: Sequence[str]) -> None:
    axes.set_yticks(range(len(names)), names, fontsize="x-small")
    axes.set_ylim(-0.6, max(len(names), 1) - 0.4)
    axes.set_ylabel(title)
