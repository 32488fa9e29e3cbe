"""Writes an experiment's results as JSON, Markdown and PNG."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from benchmarks.harness.provenance import provenance
from diloco_fleet.report.plots import save_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SEEDS = (0, 1, 2)
_ROOT = Path(__file__).parents[2]
FOLDERS = {"paper": _ROOT / "benchmarks/paper/results", "bench": _ROOT / "benchmarks/speed/results"}
"""Output folders of `make paper-NAME` and `make bench-NAME`."""


def spread(values: Iterable[float], digits: int = 1) -> str:
    """Formats the mean and sample standard deviation of the values."""
    values = list(values)
    deviation = statistics.stdev(values) if len(values) > 1 else 0.0
    return f"{statistics.fmean(values):.{digits}f} ± {deviation:.{digits}f}"


def publish(name: str, data: object, markdown: str, figure: Figure, kind: str = "paper") -> None:
    """Prints ``markdown`` and writes NAME.{json,md,png} into the folder for ``kind``."""
    markdown = f"{markdown.rstrip()}\n\n{provenance()}\n"
    print(markdown)
    results = FOLDERS[kind]
    results.mkdir(exist_ok=True)
    (results / f"{name}.json").write_text(json.dumps(data, indent=1) + "\n", encoding="utf-8")
    (results / f"{name}.md").write_text(markdown, encoding="utf-8")
    save_figure(figure, results / f"{name}.png")
