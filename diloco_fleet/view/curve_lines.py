"""Shows a run's curves in a terminal, one line for each."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from rich.console import Console, ConsoleOptions, RenderResult

from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.values.curves import rank_name
from diloco_fleet.view.learner_table import literal

_BARS: Final = "▁▂▃▄▅▆▇█"
_MAX_FURTHER: Final = 4

Named = Sequence[tuple[str, Sequence[admin_pb2.CurvePoint]]]
"""Curves with their titles. Each has at least one point."""


@dataclass(frozen=True, slots=True)
class CurveLines:
    """Renders curves as bars, where the terminal's encoding has them, and counts those left out."""

    curves: Named
    num_more: int = 0

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        yield from map(literal, _lines(self.curves, is_ascii=options.ascii_only))
        if self.num_more:
            yield literal(f"the status page and `diloco report` have {self.num_more} more", "dim")


def rank_evaluations(curves: admin_pb2.Curves) -> Named:
    """Returns the evaluations, with the losses first."""
    ranked = sorted(curves.evaluations, key=lambda x: rank_name(x.name))
    return [(f"evaluation {x.name}", x.points) for x in ranked if x.points]


def split_curves(curves: admin_pb2.Curves) -> tuple[CurveLines, CurveLines]:
    """Returns the training loss with the first evaluation, and then a few further evaluations."""
    evaluations = rank_evaluations(curves)
    training: Named = [("training loss", curves.losses)] if curves.losses else []
    further = evaluations[1:]
    return (
        CurveLines([*training, *evaluations[:1]]),
        CurveLines(further[:_MAX_FURTHER], num_more=len(further[_MAX_FURTHER:])),
    )


def _lines(named: Named, *, is_ascii: bool) -> list[str]:
    """Returns a line for each curve, with its first and its newest value."""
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
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    return "".join(
        _BARS[round((x / 2 - low) / (high - low or 1.0) * (len(_BARS) - 1))]
        if math.isfinite(x)
        else "?"
        for x in values
    )
