"""The tables and the plot of the finished runs."""

import itertools
import math
import re
import statistics
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, Final

from benchmarks.harness.journals import Lines
from benchmarks.harness.output import publish, spread
from benchmarks.peers.environments import version_of
from benchmarks.training import faults, plan
from benchmarks.training.chart import Bar, draw_chart
from benchmarks.training.ledger import MAX_DELAY, MAX_LATE, is_disturbed
from benchmarks.training.plan import BUDGETS, SITUATIONS, SYSTEMS, Row
from benchmarks.training.ratio import Ratio, format_mean, interval_of, ratio_at
from diloco_fleet.report.text import markdown_table

_RIVALS: Final = [system for system in SYSTEMS if system not in plan.OURS]
_SHORT_NAMES: Final = {plan.TORCHFT: "torchft", plan.DDP: "DDP", plan.ALONE: "one site alone"}
_FIGURES: Final = {
    "loss": "Final loss",
    "goodput": "Goodput",
    "late": "Late steps",
    "delay": "Latest fault",
    "load": "Load",
    "bits": "Bits on the link",
    "participation": "Participation",
    "h": "Measured H",
    "update_steps": "Steps from a push to its update",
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


def _verdict(ratios: Collection[Ratio], bar: float) -> str:
    low, high = interval_of(ratios)
    return f"{bar:g}: {'met' if high <= bar else '**missed**' if low > bar else 'undecided'}"


def _listed(row: Row) -> str:
    return ", ".join(f"{name} {value}" for name, value in row.values.items())


def _commit(line: Mapping[str, Any]) -> str:
    found = re.search(r"commit (\w+[^,]*)", line.get("provenance", ""))
    return found[1] if found else "unknown"


def _table(title: str, rows: Collection[_TableRow]) -> str:
    """Has one column per situation, and leaves out empty rows and columns."""
    cases = [x for x in SITUATIONS if any(cell(x) for _, cell in rows)]
    if not cases:
        return ""
    cells = ([label, *map(cell, cases)] for label, cell in rows)
    names = [title, *(SITUATIONS[x] for x in cases)]
    return markdown_table(names, [x for x in cells if any(x[1:])])


class Report:
    """The lines of a `Ledger`.

    Of a repeated row, the newest undisturbed run counts. A cell of a table never mixes paces or
    settings: it has only the runs that share them with its newest.
    """

    def __init__(self, lines: Lines) -> None:
        runs = [(Row(**x["row"]), x) for x in lines]
        self._runs = [(row, line) for row, line in runs if row.seed]
        self._trials = [(row, line["loss"]) for row, line in runs if not row.seed]
        sound = [(row, line) for row, line in self._runs if not is_disturbed(line)]
        self._newest = {(row.system, row.situation): row for row, _ in sound}
        self._counting = {
            (row.system, row.situation, row.seed, row.budget / BUDGETS[row.situation]): line
            for row, line in sound
            if self._is_current(row)
        }

    def _is_current(self, row: Row) -> bool:
        newest = self._newest[row.system, row.situation]
        return (row.step_s, row.values) == (newest.step_s, newest.values)

    def _step_s(self, system: str, situation: str) -> float:
        return self._newest[system, plan.stand_in(system, situation)].step_s

    def _optimizer(self, system: str, situation: str) -> str:
        newest = self._newest.get((system, plan.stand_in(system, situation)))
        return newest.inner_optimizer if newest else ""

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
        return self.by_seed(self._best(rivals, situation), situation)

    def _best(self, rivals: Collection[str], situation: str) -> str:
        def mean_loss(rival: str) -> float:
            return statistics.fmean(self.by_seed(rival, situation).values() or [math.inf])

        return min(rivals, key=mean_loss)

    def ratios(self, system: str, situation: str, rivals: Collection[str]) -> list[Ratio]:
        """Compares each seed of one of our systems with the same seed of the best rival."""
        return [
            ratio_at(target, losses)
            for seed, target in sorted(self.best_of(rivals, situation).items())
            if (losses := self._by_share(system, situation, seed))
        ]

    def _by_share(self, *wanted: object) -> dict[float, float]:
        return {key[3]: x["loss"] for key, x in self._counting.items() if key[:3] == wanted}

    def comparison(self, system: str, situation: str, rivals: Collection[str]) -> str:
        """Formats the `ratios`, with a mark if the rival was counted or timed at a faster pace."""
        if not (cell := _ratio_cell(self.ratios(system, situation, rivals))):
            return ""
        theirs_s = self._step_s(self._best(rivals, situation), situation)
        if theirs_s >= self._step_s(system, situation):
            return cell
        return f"{cell} ({'faster pace' if theirs_s else 'counted'})"

    def origin(self, system: str, situation: str) -> str:
        """Names the pace, the seeds and the commits of a cell's runs."""
        wanted = system, plan.stand_in(system, situation)
        if not (runs := {key: x for key, x in self._counting.items() if key[:2] == wanted}):
            return ""
        step_s = self._step_s(system, situation)
        pace = f"{1000 * step_s:.0f} ms" if step_s else "counted"
        seeds = ", ".join(map(str, sorted({key[2] for key in runs})))
        return f"{pace}; {seeds}; {', '.join(dict.fromkeys(map(_commit, runs.values())))}"

    def bars(self) -> str:
        """Judges each of our systems against its bars, whether it meets them or not."""
        rows = []
        for situation, system in itertools.product(plan.BARS, plan.OURS):
            bars = (plan.BARS_OF_DEFAULTS if system == plan.DEFAULTS else plan.BARS)[situation]
            if not (ratios := self.ratios(system, situation, plan.ALTERNATIVES)):
                continue
            rival = self._best(plan.ALTERNATIVES, situation)
            names = (f"{SYSTEMS[x]} ({self._optimizer(x, situation)})" for x in (system, rival))
            judged = ["too few seeds"] * 3
            if len(ratios) >= len(plan.JUDGED_SEEDS):
                low, high = interval_of(ratios)
                judged = [f"{low:.2f} to {high:.2f}", *(_verdict(ratios, x) for x in bars)]
            mean = format_mean(ratios)
            rows.append([SITUATIONS[situation], *names, str(len(ratios)), mean, *judged])
        header = ["Situation", "System", "The best alternative", "Seeds", "Time", "95 % interval"]
        return markdown_table([*header, "Required", "Aim"], rows)

    def _ratio_table(self, system: str, title: str) -> str:
        def row(name: str, rivals: Collection[str]) -> _TableRow:
            return name, lambda x: self.comparison(system, x, rivals)

        best = row("**The best alternative**", plan.ALTERNATIVES)
        return _table(f"{title} relative to", [best, *(row(SYSTEMS[x], [x]) for x in _RIVALS)])

    def _figure_table(self, title: str, figure: str, digits: int, *more: _TableRow) -> str:
        def row(system: str) -> _TableRow:
            return SYSTEMS[system], lambda x: _cell(
                self.by_seed(system, x, figure).values(), digits
            )

        return _table(title, [*map(row, SYSTEMS), *more])

    def _availability(self, situation: str) -> str:
        seeds = self.by_seed(plan.TUNED, situation)
        rows = (Row(plan.TUNED, {}, situation, x, BUDGETS[situation]) for x in seeds)
        return _cell(list(map(faults.availability, rows)), 2)

    def _settings(self) -> str:
        tuned = {(row.system, row.num_learners): _listed(row) for row, _ in self._runs}
        rows = [[SYSTEMS[system], str(size), x] for (system, size), x in sorted(tuned.items())]
        return markdown_table(["System", "Learners", "Settings"], rows)

    def best_trials(self) -> str:
        """Lists each system's best trial with each inner optimizer, also with the one that lost."""
        groups = defaultdict(list)
        for row, loss in self._trials:
            key = row.system, row.num_learners, row.inner_optimizer
            groups[key].append((loss if math.isfinite(loss) else math.inf, _listed(row)))
        rows = []
        for (system, size, optimizer), trials in sorted(groups.items()):
            loss, values = min(trials)
            rows.append(
                [SYSTEMS[system], str(size), optimizer, str(len(trials)), f"{loss:.3f}", values]
            )
        names = ["System", "Learners", "Inner optimizer", "Trials", "Best loss", "Its settings"]
        return markdown_table(names, rows)

    def _every_run(self) -> str:
        runs = sorted(self._runs, key=lambda x: (x[0].situation, x[0].system, x[0].seed))
        rows = [
            [
                *map(str, (row.situation, row.system, row.inner_optimizer, row.seed, row.budget)),
                f"{row.step_s or 'counted'}{', disturbed' * is_disturbed(line)}",
                *(f"{line[x]:.4g}" if x in line else "" for x in _FIGURES),
                _commit(line),
            ]
            for row, line in runs
        ]
        names = ["Situation", "System", "Inner optimizer", "Seed", "Budget", "Step, s"]
        return markdown_table([*names, *_FIGURES.values(), "Commit"], rows)

    def chart_bars(self) -> list[Bar]:
        """Compares our tuned settings with the best alternative, wherever both have run."""
        return [
            Bar(name, _SHORT_NAMES[self._best(plan.ALTERNATIVES, situation)], ratios)
            for situation, name in SITUATIONS.items()
            if (ratios := self.ratios(plan.TUNED, situation, plan.ALTERNATIVES))
        ]

    def publish(self) -> None:
        """Writes the results."""
        parts = (
            "The wall time with which this project ends at another system's final loss, over that "
            f"system's time; {version_of('torchft')}. ± is the standard deviation over the seeds, "
            "and < or > marks a loss beyond those of our runs. An empty cell was not measured. "
            "A *counted* rival trained in one process, and its steps give its time. A rival at a "
            "*faster pace* had shorter steps than this project, so its real waits cost it more. "
            "A system takes the inner optimizer of its best trial, and pays for its time.",
            self.bars(),
            self._ratio_table(plan.TUNED, "The time with tuned settings"),
            self._ratio_table(plan.DEFAULTS, "The time with the default recipe"),
            self._ratio_table(plan.PLANNED, "The time with the plan's settings"),
            self._ratio_table(plan.CLASSIC, "The time with the recipe classic"),
            _table(
                "Step; seeds; commits",
                [(name, partial(self.origin, x)) for x, name in SYSTEMS.items()],
            ),
            _table(
                "Inner optimizer",
                [(name, partial(self._optimizer, x)) for x, name in SYSTEMS.items()],
            ),
            f"All systems have the same wall time here: {plan.BUDGET} steps, or "
            f"{BUDGETS[plan.CRASHING]} with eight learners. Losses are held-out nats per byte. "
            "Goodput is the share of the learners' time in inner steps.",
            self._figure_table("Final loss", "loss", 3),
            self._figure_table("Goodput", "goodput", 2, ("The limit", self._availability)),
            self._figure_table("Measured H", "h", 1),
            self._settings(),
            "Trials are counted runs on seed 0, without faults. Ours run in lockstep.",
            self.best_trials(),
            "Every run follows. It is disturbed, and does not count, if the machine woke the "
            f"learners late for over {MAX_LATE:.0%} of their steps, or caused a fault over "
            f"{MAX_DELAY:.0f} steps late. Of the others, a row's last counts, if it has its "
            "cell's newest pace. Bits are per parameter and step, of which this project's link "
            f"carries {plan.LINK_BITS:g}. The load is the machine's load average. "
            "`training.jsonl` also has the trials. The commit below this table only wrote it.",
            self._every_run(),
        )
        data = {
            case: {
                "losses": {x: self.by_seed(x, case) for x in SYSTEMS},
                "ratios": {
                    x: list(map(str, self.ratios(plan.DEFAULTS, case, [x]))) for x in _RIVALS
                },
                **{
                    x: list(map(str, self.ratios(x, case, plan.ALTERNATIVES)))
                    for x in (plan.PLANNED, plan.TUNED)
                },
            }
            for case in SITUATIONS
        }
        chart = draw_chart(self.chart_bars())
        text = "\n\n".join(part.strip() for part in parts if part)
        publish("training", data, text, chart, kind="bench")
