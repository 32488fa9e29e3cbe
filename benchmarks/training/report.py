"""The tables and the plot of the finished runs."""

from __future__ import annotations

import statistics
from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import TYPE_CHECKING, Any, Final

from benchmarks.harness.journals import Lines
from benchmarks.harness.output import publish, spread
from benchmarks.peers.environments import version_of
from benchmarks.training import faults, plan
from benchmarks.training.ledger import MAX_DELAY, MAX_LATE, is_disturbed
from benchmarks.training.plan import BUDGETS, SITUATIONS, SYSTEMS, Row
from benchmarks.training.ratio import Ratio, ratio_at
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_STYLES: Final[dict[str, dict[str, Any]]] = {
    plan.TORCHFT: {"color": "#d55e00", "marker": "s"},
    plan.DDP: {"color": "#009e73", "marker": "D"},
    plan.ALONE: {"color": "#666666", "marker": "v"},
    plan.FLATTENED: {"color": "#d55e00", "marker": "s", "markerfacecolor": "none"},
    plan.FREE_DDP: {"color": "#009e73", "marker": "D", "markerfacecolor": "none"},
}
_OUR_COLOR: Final = "#0059b3"
_HEADING: Final[dict[str, Any]] = {"ha": "center", "size": 12, "bbox": {"alpha": 0, "pad": 6}}
_FIGURES: Final = {
    "loss": "Final loss",
    "goodput": "Goodput",
    "late": "Late steps",
    "delay": "Latest fault",
    "load": "Load",
    "bits": "Bits on the link",
    "participation": "Participation",
    "h": "Measured H",
    "unflattened": "Rounds that skipped flattening",
}

_TableRow = tuple[str, Callable[[str], str]]
"""A label, and the cell of each situation."""


def _cell(values: Collection[float], digits: int) -> str:
    return spread(values, digits) if len(values) > 1 else "".join(f"{x:.{digits}f}" for x in values)


def _ratio_cell(ratios: Collection[Ratio]) -> str:
    """A bound is never averaged or left out."""
    if any(x.bound for x in ratios):
        return ", ".join(map(str, ratios if len(set(ratios)) > 1 else set(ratios)))
    return _cell([x.value for x in ratios], 2)


def _mean(ratios: Collection[Ratio]) -> str:
    if any(x.bound for x in ratios):
        return _ratio_cell(ratios)
    return f"{statistics.fmean(x.value for x in ratios):.2f}"


def _table(title: str, rows: Iterable[_TableRow]) -> str:
    """Has one column per situation, and leaves out empty rows."""
    cells = ([label, *map(cell, SITUATIONS)] for label, cell in rows)
    return markdown_table([title, *SITUATIONS.values()], [x for x in cells if any(x[1:])])


class Report:
    """The lines of a `Ledger`. Of a repeated row, the newest undisturbed run counts."""

    def __init__(self, lines: Lines) -> None:
        runs = [(Row(**x["row"]), x) for x in lines]
        self._runs = [(row, line) for row, line in runs if row.seed]
        self._trials = Counter((x.system, x.num_learners) for x, _ in runs if not x.seed)
        self._counting = {
            (row.system, row.situation, row.seed, row.budget / BUDGETS[row.situation]): line
            for row, line in self._runs
            if not is_disturbed(line)
        }

    def by_seed(
        self, system: str, situation: str, figure: str = "loss", share: float = 1.0
    ) -> dict[int, float]:
        """Returns a figure of the runs with this share of the rivals' budget."""
        wanted = system, plan.stand_in(system, situation), share
        return {
            seed: line[figure]
            for (name, case, seed, length), line in self._counting.items()
            if (name, case, length) == wanted and figure in line
        }

    def best_of(self, rivals: Collection[str], situation: str) -> dict[int, float]:
        """Returns the losses of the rival with the lowest mean."""
        losses = filter(None, (self.by_seed(x, situation) for x in rivals))
        return min(losses, key=lambda x: statistics.fmean(x.values()), default={})

    def ratios(self, system: str, situation: str, rivals: Collection[str]) -> list[Ratio]:
        """Compares each seed of one of our systems with the same seed of the best rival."""
        return [
            ratio_at(target, losses)
            for seed, target in sorted(self.best_of(rivals, situation).items())
            if (losses := self._by_share(system, situation, seed))
        ]

    def _by_share(self, *wanted: object) -> dict[float, float]:
        return {key[3]: x["loss"] for key, x in self._counting.items() if key[:3] == wanted}

    def _ratio_table(self) -> str:
        def row(system: str, name: str, rivals: Collection[str]) -> _TableRow:
            return name, lambda x: _ratio_cell(self.ratios(system, x, rivals))

        rows = [
            row(plan.DEFAULTS, "**The best alternative**", plan.ALTERNATIVES),
            *(row(plan.DEFAULTS, SYSTEMS[x], [x]) for x in _STYLES),
            row(plan.CLASSIC, "The best alternative, with the recipe classic", plan.ALTERNATIVES),
        ]
        return _table("The defaults' time over that of", rows)

    def _figure_table(self, title: str, figure: str, digits: int, *more: _TableRow) -> str:
        def row(system: str) -> _TableRow:
            return SYSTEMS[system], lambda x: _cell(
                self.by_seed(system, x, figure).values(), digits
            )

        return _table(title, [*map(row, SYSTEMS), *more])

    def _availability(self, situation: str) -> str:
        seeds = self.by_seed(plan.DEFAULTS, situation)
        rows = (Row(plan.DEFAULTS, {}, situation, x, BUDGETS[situation]) for x in seeds)
        return _cell(list(map(faults.availability, rows)), 2)

    def _settings(self) -> str:
        tuned = {
            (row.system, row.num_learners): ", ".join(f"{k} {v}" for k, v in row.values.items())
            for row, _ in self._runs
        }
        rows = [
            [SYSTEMS[system], str(size), str(self._trials[system, size]), values]
            for (system, size), values in sorted(tuned.items())
        ]
        return markdown_table(["System", "Learners", "Trials", "Settings"], rows)

    def _every_run(self) -> str:
        runs = sorted(self._runs, key=lambda x: (x[0].situation, x[0].system, x[0].seed))
        rows = [
            [
                *map(str, (row.situation, row.system, row.seed, row.budget)),
                f"{row.step_s or 'counted'}{', disturbed' * is_disturbed(line)}",
                *(f"{line[x]:.4g}" if x in line else "" for x in _FIGURES),
            ]
            for row, line in runs
        ]
        names = ["Situation", "System", "Seed", "Budget", "Step, s", *_FIGURES.values()]
        return markdown_table(names, rows)

    def figure(self) -> Figure:
        """Draws the mean final loss of each system by the length of its run."""
        figure = new_figure(12, 4.4)
        panels = figure.subplots(1, len(SITUATIONS))
        for axes, situation in zip(panels, SITUATIONS, strict=True):
            self._draw(axes, situation)
        panels[0].set_ylabel("Final held-out loss, nats per byte")
        panels[2].set_xlabel("Wall time of a whole run, over that of the other systems")
        entries = panels[0].get_legend_handles_labels()
        figure.legend(*entries, loc="outside lower center", ncols=3, frameon=False)
        return figure

    def _draw(self, axes: Axes, situation: str) -> None:
        seeds = self.by_seed(plan.DEFAULTS, situation)
        curves = [self._by_share(plan.DEFAULTS, situation, x) for x in seeds]
        shares = sorted(set.intersection(*map(set, curves))) if curves else []
        means = [statistics.fmean(x[share] for x in curves) for share in shares]
        axes.plot(shares, means, "o-", color=_OUR_COLOR, lw=2.4, label=SYSTEMS[plan.DEFAULTS])
        for system, style in _STYLES.items():
            if losses := self.by_seed(system, situation).values():
                loss = statistics.fmean(losses)
                axes.plot(1, loss, linestyle="", markersize=7, label=SYSTEMS[system], **style)
        if ratios := self.ratios(plan.DEFAULTS, situation, [plan.TORCHFT]):
            loss = statistics.fmean(self.by_seed(plan.TORCHFT, situation).values())
            ratio = ratio_at(loss, dict(zip(shares, means, strict=True)))
            arrow = {"arrowstyle": "->", "linestyle": "--", "shrinkA": 5}
            axes.annotate("", (ratio.value, loss), (1, loss), arrowprops=arrow)
            summary = f"{_mean(ratios)} of torchft's time"
            best = self.ratios(plan.DEFAULTS, situation, plan.ALTERNATIVES)
            if best != ratios:
                summary += f",\n{_mean(best)} of the best alternative's"
            axes.set_title(summary, fontsize=10, color=_OUR_COLOR)
        axes.annotate(SITUATIONS[situation], (0.5, 1.16), xycoords="axes fraction", **_HEADING)
        axes.set(xlim=(0.45, max([1, *shares]) + 0.06), xticks=(0.5, 0.75, 1))
        axes.spines[["top", "right"]].set_visible(False)

    def publish(self) -> None:
        """Writes the results."""
        parts = (
            "The wall time with which this project ends at another system's final loss, over that "
            f"system's time; {version_of('torchft')}. ± is the standard deviation over the seeds, "
            "and < or > marks a loss beyond those of our runs. An empty cell was not measured.",
            self._ratio_table(),
            f"All systems have the same wall time here: {plan.BUDGET} steps, or "
            f"{BUDGETS[plan.CRASHING]} with eight learners. Losses are held-out nats per byte. "
            "Goodput is the share of the learners' time in inner steps.",
            self._figure_table("Final loss", "loss", 3),
            self._figure_table("Goodput", "goodput", 2, ("The limit", self._availability)),
            self._settings(),
            "Every run follows. It is disturbed, and does not count, if the machine woke the "
            f"learners late for over {MAX_LATE:.0%} of their steps, or caused a fault over "
            f"{MAX_DELAY:.0f} steps late. Of the others, a row's last counts. Bits are per "
            "parameter and step, and the load is the machine's load average. `training.jsonl` "
            "also has the trials, and each run's commit.",
            self._every_run(),
        )
        data = {
            case: {
                "losses": {x: self.by_seed(x, case) for x in SYSTEMS},
                "ratios": {
                    x: list(map(str, self.ratios(plan.DEFAULTS, case, [x]))) for x in _STYLES
                },
            }
            for case in SITUATIONS
        }
        publish("training", data, "\n\n".join(map(str.strip, parts)), self.figure(), kind="bench")
