"""What every experiment leaves: JSON, Markdown and PNG, and its section of a document."""

from __future__ import annotations

import json
import statistics
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

from diloco_fleet.report.plots import save_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

SEEDS = (0, 1, 2)
_ROOT = Path(__file__).parents[2]
PLACES = {
    "paper": ("benchmarks/paper/results", "docs/results.md"),
    "bench": ("benchmarks/speed/results", "docs/performance.md"),
}
"""Folder and document of `make paper-NAME` and of `make bench-NAME`."""


def spread(values: Iterable[float], digits: int = 1) -> str:
    """Mean and sample standard deviation, over seeds."""
    values = list(values)
    deviation = statistics.stdev(values) if len(values) > 1 else 0.0
    return f"{statistics.fmean(values):.{digits}f} ± {deviation:.{digits}f}"


def publish(name: str, data: object, markdown: str, figure: Figure, kind: str = "paper") -> None:
    """Prints ``markdown``, writes results/NAME.{json,md,png} and renews the document."""
    print(markdown)
    results, document = (_ROOT / x for x in PLACES[kind])
    results.mkdir(exist_ok=True)
    (results / f"{name}.json").write_text(json.dumps(data, indent=1) + "\n", encoding="utf-8")
    (results / f"{name}.md").write_text(markdown, encoding="utf-8")
    save_figure(figure, results / f"{name}.png")
    begin, end = f"<!-- make {kind}-{name} -->\n", "<!-- end -->"
    before, rest = document.read_text(encoding="utf-8").split(begin)
    section = f"{begin}\n{markdown}\n![{name}](../{PLACES[kind][0]}/{name}.png)\n\n"
    document.write_text(before + section + rest[rest.index(end) :], encoding="utf-8")
