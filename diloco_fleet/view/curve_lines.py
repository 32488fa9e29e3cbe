"""Shows a run's curves in a terminal, one line for each."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from rich.console import Console, ConsoleOptions, RenderResult

from decoupled_diloco.v1 import admin_pb2
from diloco_fleet.view.learner_table import literal

_BARS: Final = "▁▂▃▄▅▆▇█"


@dataclass(frozen=True, slots=True)
class CurveLines:
    """Renders the curves as bars, where the terminal's encoding has them."""

    curves: admin_pb2.Curves

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield from map(literal, _lines(self.curves, is_ascii=options.ascii_only))


def _lines(curves: admin_pb2.Curves, *, is_ascii: bool) -> list[str]:
    """Returns the evaluations and the training loss, each with its first and its newest value."""
    named = [(f"evaluation {x.name}", x.points) for x in curves.evaluations]
    named = [
        (name, points) for name, points in (*named, ("training loss", curves.losses)) if points
    ]
    width = max((len(name) for name, _ in named), default=0)
    return [
        f"{name:<{width}}  {points[0].value:.5g} "
        f"{'->' if is_ascii else _bars([x.value for x in points])} "
        f"{points[-1].value:.5g} at global step {points[-1].global_step}"
        for name, points in named
    ]


def _bars(values: Sequence[float]) -> str:
    """Draws one bar for each value, and a question mark for one that is not finite."""
    finite = [x / 2 for x in values if math.isfinite(x)]  # The halves' range cannot overflow.
    low, high = min(finite, default=0.0), max(finite, default=0.0)
    return "".join(
        _BARS[round((x / 2 - low) / (high - low or 1.0) * (len(_BARS) - 1))]
        if math.isfinite(x)
        else "?"
        for x in values
    )
