"""Finds the budget with which this project ends at a rival's final loss.

The rate decays over the budget, so no point in the middle of a run can stand for a shorter run.
"""

import math
import statistics
from collections.abc import Callable, Collection, Mapping
from itertools import pairwise
from typing import Final, NamedTuple

SHARES: Final = (0.25, 0.35, 0.5, 0.7, 1.0, 1.4, 2.0)
"""The budgets that this project may run, over the rivals' budget."""
_STUDENT_T: Final = 2.365
"""For a 95 % interval from eight values. For more values, it errs on the wide side."""


class Ratio(NamedTuple):
    """A budget over the rival's. ``bound`` is "<" or ">" if the runs only bound it."""

    value: float
    bound: str = ""

    def __str__(self) -> str:
        return f"{self.bound}{self.value:.2f}"


def ratio_at(target: float, losses: Mapping[float, float]) -> Ratio:
    """Interpolates final losses by the logarithm of their shares, and never extrapolates.

    Where noise makes them cross the target twice, the longer budget counts.
    """
    points = sorted(losses.items(), reverse=True)
    if not points[0][1] <= target:
        return Ratio(points[0][0], ">")
    for (longer, below), (shorter, above) in pairwise(points):
        if not above <= target:
            part = (target - below) / (above - below) if math.isfinite(above) else 0
            return Ratio(longer * (shorter / longer) ** part)
    return Ratio(points[-1][0], "<")


def format_mean(ratios: Collection[Ratio]) -> str:
    """Returns their mean, or a bound on it. With bounds in both directions, it lists them all."""
    bound = "".join({x.bound for x in ratios})
    if len(bound) > 1:
        return ", ".join(map(str, ratios))
    return str(Ratio(statistics.fmean(x.value for x in ratios), bound))


def interval_of(ratios: Collection[Ratio]) -> tuple[float, float]:
    """Returns the 95 % confidence interval of eight or more ratios' mean. A bound opens one end."""
    values = [x.value for x in ratios]
    bounds = {x.bound for x in ratios}
    mean = statistics.fmean(values)
    margin = _STUDENT_T * statistics.stdev(values) / math.sqrt(len(values))
    return 0.0 if "<" in bounds else mean - margin, math.inf if ">" in bounds else mean + margin


def enclose(target: float, loss_of: Callable[[float], float]) -> None:
    """Asks for the loss at the rivals' budget, and then at others until two enclose the target."""
    is_ahead = loss_of(1.0) <= target
    middle = SHARES.index(1.0)
    for share in SHARES[middle - 1 :: -1] if is_ahead else SHARES[middle + 1 :]:
        if (loss_of(share) <= target) != is_ahead:
            return
