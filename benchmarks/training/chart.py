"""The README's chart: our time to the best alternative's loss, with one bar per situation."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from benchmarks.training.ratio import Ratio, format_mean
from diloco_fleet.report.plots import new_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_AHEAD: Final = "#0059b3"
_BEHIND: Final = "#d55e00"
_GRAY: Final = "#555555"


class Bar(NamedTuple):
    """A situation's name, the name of its best alternative, and our ratio on each seed."""

    situation: str
    rival: str
    ratios: Sequence[Ratio]

    @property
    def mean(self) -> float:
        """The length of the bar."""
        return statistics.fmean(ratio.value for ratio in self.ratios)


def draw_chart(bars: Sequence[Bar]) -> Figure:
    """Draws the shortest bar at the top, and a dot for each seed."""
    figure = new_figure(8.5, 3.4)
    axes = figure.subplots()
    bars = sorted(bars, key=lambda bar: -bar.mean)
    for place, bar in enumerate(bars):
        values = [ratio.value for ratio in bar.ratios]
        axes.barh(place, bar.mean, height=0.65, color=_AHEAD if bar.mean <= 1 else _BEHIND)
        axes.plot(values, [place] * len(values), "o", ms=4, color="white", mec="black")
        axes.text(0.015, place, format_mean(bar.ratios), c="white", va="center", weight="bold")
        axes.text(0.1, place, f"against {bar.rival}", c="white", va="center")
    axes.axvline(1, color=_GRAY, linestyle="--")
    axes.set_yticks(range(len(bars)), [bar.situation for bar in bars], size=11)
    axes.set_title("Time to the same loss, relative to the best alternative", loc="left")
    axes.set_xlabel("Lower is better. Every system is tuned, and each dot is a seed.", c=_GRAY)
    axes.tick_params(axis="y", length=0)
    axes.spines[["top", "right", "left"]].set_visible(False)
    return figure
