"""The tables and the plot of the finished runs."""

from __future__ import annotations

import math
import statistics
from collections import Counter
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from benchmarks.harness.journals import Lines
from benchmarks.harness.output import publish, spread
from benchmarks.peers.environments import version_of
from benchmarks.training import plan
from benchmarks.training.curve import time_to
from benchmarks.training.plan import SITUATIONS, SYSTEMS, Row
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_STYLES: Final[dict[str, dict[str, Any]]] = {
    plan.GUIDE: {"color": "#0059b3", "linewidth": 2.6, "zorder": 3},
    plan.FREQUENT: {"color": "#0059b3", "linestyle": "--"},
    plan.DEFAULTS: {"color": "#56b4e9"},
    plan.TORCHFT: {"color": "#d55e00"},
    plan.DDP: {"color": "#009e73"},
    plan.ALONE: {"color": "#666666"},
    plan.FREE_DDP: {"color": "#009e73", "linestyle": ":"},
}


def _cell(values: Collection[float], digits: int = 0) -> str:
    """Formats one value per seed. A run that missed the target is not left out of a mean."""
    if len(values) > 1 and all(map(math.isfinite, values)):
        return spread(values, digits)
    return ", ".join(f"{x:.{digits}f}" if math.isfinite(x) else "missed" for x in values)


class Report:
    """The lines of a `Ledger`, judged against a target loss."""

    def __init__(self, lines: Lines, target: float) -> None:
        self._target = target
        self._runs = [(Row(**x["row"]), x) for x in lines if x["row"]["seed"]]
        self._trials = Counter(x["row"]["system"] for x in lines if not x["row"]["seed"])

    def _curves(self, system: str, situation: str) -> dict[int, Any]:
        wanted = system, plan.EQUAL if system == plan.ALONE else situation
        return {x.seed: y["curve"] for x, y in self._runs if (x.system, x.situation) == wanted}

    def times(self, system: str, situation: str) -> dict[int, float]:
        """Returns the time of each seed's newest run."""
        return {k: time_to(self._target, v) for k, v in self._curves(system, situation).items()}

    def ratios(self, system: str, situation: str, rivals: Collection[str]) -> list[float]:
        """Divides each seed's time by that of the rival with the best mean.

        A rival that missed the target counts as if it had reached it at the limit.
        """
        found = [
            {seed: min(time, plan.LIMIT_STEPS) for seed, time in times.items()}
            for rival in rivals
            if (times := self.times(rival, situation))
        ]
        best = min(found, key=lambda x: statistics.fmean(x.values()), default={})
        return [x / best[seed] for seed, x in self.times(system, situation).items() if seed in best]

    def _summary(self) -> str:
        rows = [
            [label, *(_cell(self.times(system, x).values()) for x in SITUATIONS)]
            for system, label in SYSTEMS.items()
        ]
        references = {"the best alternative": plan.ALTERNATIVES, "unlimited DDP": [plan.FREE_DDP]}
        for name, rivals in references.items():
            for system in plan.OURS:
                cells = (_cell(self.ratios(system, x, rivals), 2) for x in SITUATIONS)
                rows.append([f"{SYSTEMS[system]}, over {name}", *cells])
        return markdown_table(["Time to the target", *SITUATIONS.values()], rows)

    def _settings(self) -> str:
        tuned = {row.system: row.values.items() for row, _ in self._runs}
        rows = [
            [SYSTEMS[system], str(self._trials[system]), ", ".join(f"{k} {v}" for k, v in values)]
            for system, values in tuned.items()
        ]
        return markdown_table(["System", "Trials", "Tuned settings"], rows)

    def _every_run(self) -> str:
        figures = {"bits": "Bits on the link", "participation": "Participation", "h": "Measured H"}
        rows = [
            [
                *map(str, (row.situation, row.system, row.seed, row.step_s or "counted")),
                _cell([time_to(self._target, line["curve"])]),
                f"{line['curve'][-1][1]:.3f}",
                ", ".join(f"{x:.0%}" for x in line.get("busy", ())),
                *(f"{line[x]:.3g}" if x in line else "" for x in figures),
            ]
            for row, line in self._runs
        ]
        names = ["Situation", "System", "Seed", "Step, s", "Time", "Last loss", "Sites training"]
        return markdown_table([*names, *figures.values()], sorted(rows, key=lambda x: x[:3]))

    def figure(self) -> Figure:
        """Draws the mean time that the seeds took to each loss."""
        figure = new_figure(10, 3.9)
        panels = figure.subplots(1, len(SITUATIONS), sharey=True)
        for axes, (situation, title) in zip(panels, SITUATIONS.items(), strict=True):
            for system, label in SYSTEMS.items():
                if curves := self._curves(system, situation).values():
                    lowest = max(self._target, *(min(y for _, y in x) for x in curves))
                    levels = np.linspace(self._target + 0.25, lowest)
                    times = [statistics.fmean(time_to(y, x) for x in curves) for y in levels]
                    end = {"marker": "o", "markevery": [-1]} if lowest == self._target else {}
                    axes.plot(times, levels, label=label, **end, **_STYLES[system])
            axes.axhline(self._target, color="black", linewidth=0.6, zorder=1)
            axes.text(40, self._target + 0.004, "target")
            axes.set(title=title, xlim=(0, plan.LIMIT_STEPS))
            axes.set_ylim(self._target - 0.015, self._target + 0.25)
            axes.spines[["top", "right"]].set_visible(False)
        panels[0].set_ylabel("Held-out loss, nats per byte")
        panels[1].set_xlabel("Wall time, in steps of a site at full speed")
        entries = panels[0].get_legend_handles_labels()
        figure.legend(*entries, loc="outside lower center", ncols=4, frameon=False)
        return figure

    def publish(self) -> None:
        """Writes the results."""
        heading = (
            f"Wall time to a held-out loss of {self._target}, in steps of a site at full speed; "
            f"{version_of('torchft')}. ± is the standard deviation over the seeds. A run has "
            f"missed the target after {plan.LIMIT_STEPS}."
        )
        note = (
            "Every run follows; of a repeated row, the last counts. Bits are per parameter and "
            "step. `training.jsonl` has each run's curve and commit."
        )
        parts = heading, self._summary(), self._settings(), note, self._every_run()
        data = {
            x: {y: {k: _cell([v]) for k, v in self.times(y, x).items()} for y in SYSTEMS}
            for x in SITUATIONS
        }
        publish("training", data, "\n\n".join(map(str.strip, parts)), self.figure(), kind="bench")
