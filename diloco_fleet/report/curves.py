"""Reads a run's curves from its stores, and turns them into figures, a plot and a file."""

import json
import math
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from decoupled_diloco.files import write_file
from decoupled_diloco.storage.curve_files import read_curve_files, rows_of
from decoupled_diloco.storage.store_format import CURVES_FILE, group_name
from decoupled_diloco.values.curves import Curve, Curves, Point, rank_name
from diloco_fleet.report.plots import mark_gaps, new_figure, plot_text, plotted_values, save_figure

PLOT: Final = "curves.png"
_MAX_PLOTTED: Final = 12


def curve_files(folder: Path) -> list[Path]:
    """Returns the files of curves in a snapshot, a store, or the stores of a run directory."""
    within = f"{group_name(0)}/{CURVES_FILE}"
    return [path for x in (CURVES_FILE, within, f"store*/{within}") for path in folder.glob(x)]


def read_curves(paths: Iterable[Path]) -> Curves:
    """Returns the newest of the stores' curves; empty ones without any.

    Raises:
        DilocoError: STORE_CORRUPT, STORE_TOO_NEW or STORAGE_FAILED.
    """

    def progress(curves: Curves) -> tuple[int, ...]:
        return curves.term, sum(curve[-1].global_step for curve in named(curves).values())

    return max(map(read_curve_files, paths), key=progress, default=Curves())


def named(curves: Curves) -> dict[str, Curve]:
    """Returns every curve by its title, the losses first."""
    names = sorted(curves.evaluations, key=rank_name)
    titled = {f"evaluation {name}": curves.evaluations[name] for name in names}
    return ({"training loss": curves.training} if curves.training else {}) | titled


def describe_point(point: Point) -> str:
    """Returns a value with its global step."""
    return f"{point.value:.5g} at global step {point.global_step:,}"


def describe_ends(curve: Curve) -> str:
    """Returns a curve's first and newest value in words."""
    return f"{describe_point(curve[0])}, {curve[-1].value:.5g} at {curve[-1].global_step:,}"


def curve_figures(curves: Mapping[str, Curve]) -> list[tuple[str, str]]:
    """Returns the title of each curve, and its ends with the tokens trained by then."""
    return [
        (title, f"{describe_ends(curve)} after {curve[-1].num_tokens:,} tokens")
        for title, curve in curves.items()
    ]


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
