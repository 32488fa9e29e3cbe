"""The bars, the tables and the loss curves of the form `paper`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from statistics import fmean
from typing import TYPE_CHECKING, Final

import numpy as np

from benchmarks.paper.long_training import CURVE_TOKENS
from benchmarks.paper.training import UNTIED_MILLION, UNTIED_SMALL
from benchmarks.quality import paper_table as table
from benchmarks.quality.cells import Measured
from benchmarks.quality.paper_table import CALM, CONTROL, FAILING, MOMENTA, SEARCHED, Entry, gaps
from benchmarks.quality.report import finite_spread, table_of
from benchmarks.quality.search import INTERVAL, OUTER_MOMENTUM, OUTER_RATE, value_of
from diloco_fleet.report.plots import new_figure

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_TITLES: Final = {UNTIED_MILLION: "1.01M parameters", UNTIED_SMALL: "115k parameters"}
_OPTIMIZERS: Final = {"adamw": "AdamW", "muon": "Muon"}
_NAMES: Final = (CONTROL, table.TWO, CALM, FAILING, SEARCHED, table.NO_GRACE, table.SIXTEEN)
_BARS: Final = (
    ("Required: the cost of failures", FAILING, CALM, table.MAX_COST_OF_FAILURES),
    ("Aim: eight learners against data-parallel", CALM, CONTROL, table.MAX_GAP),
    ("The same with the searched settings", SEARCHED, CONTROL, table.MAX_GAP),
)

Complete = Mapping[Entry, Measured]


def _bars(complete: Complete) -> Iterator[dict[str, str]]:
    for title, name, other, limit in _BARS:
        for optimizer, label in _OPTIMIZERS.items():
            found, baseline = (
                complete.get(Entry(UNTIED_MILLION, optimizer, x)) for x in (name, other)
            )
            line = {"bar": title, "inner optimizer": label, "limit, %": f"{limit:g}"}
            if found and baseline:
                above = gaps(found, baseline)
                yield line | {
                    "% above": f"{fmean(above):.2f}",
                    "by seed": ", ".join(f"{x:.2f}" for x in above),
                    "result": _verdict(found, above, limit),
                }
            elif name != SEARCHED:
                yield line | {"% above": "-", "by seed": "-", "result": "not measured yet"}


def _verdict(found: Measured, above: list[float], limit: float) -> str:
    if found.run.failures and max(x.goodput for x in found.ours) > table.MAX_GOODPUT:
        return f"not judged, because a goodput is above {table.MAX_GOODPUT:.0%}"
    if not fmean(above) <= limit:
        return "**missed**"
    return "met" if max(above) <= limit else "met in the mean, but not on every seed"


def _line(cell: Entry, complete: Complete) -> dict[str, str]:
    def mean(name: str, form: str) -> str:
        values = [getattr(x, name) for x in found.ours]
        return "-" if None in values else format(fmean(values), form)

    found = complete[cell]
    run = found.run
    control = complete.get(cell._replace(name=CONTROL))
    outer = "{}, {:g} / {:g}, H = {}".format(
        *(value_of(run, x) for x in ("outer_optimizer", OUTER_RATE, OUTER_MOMENTUM, INTERVAL))
    )
    return {
        "inner optimizer": _OPTIMIZERS[cell.optimizer],
        "run": cell.name,
        "loss": finite_spread([x.loss for x in found.ours], 4),
        "% above": finite_spread(gaps(found, control), 2) if control and run.learners else "-",
        "tokens": mean("num_tokens", ",.0f"),
        "goodput": mean("goodput", ".1%"),
        "recoveries": mean("num_recoveries", ".1f") if run.failures else "-",
        "participation": mean("participation", ".2f"),
        "measured H": mean("measured_h", ".1f"),
        "inner rate": f"{run.learning_rate:g}",
        "inner momentum": f"{value_of(run, MOMENTA[cell.optimizer]):g}",
        "outer": outer if run.learners else "-",
    }


def paper_markdown(complete: Complete) -> str:
    """Returns the bars, and the table of each model that has a line."""
    parts = [
        "Held-out nats per byte; mean and standard deviation over seeds "
        f"{', '.join(map(str, table.SEEDS))}. Searches use seed 0. Embeddings are untied, and no "
        "run reads any text twice. A fleet has the default recipe, and the total batch and the "
        "inner settings of data-parallel training. Where the defaults miss the aim on the large "
        "model, settings are *searched* on the small one, and then confirmed on the large one.",
        "## Bars",
        table_of(list(_bars(complete))),
    ]
    for model, title in _TITLES.items():
        cells = [Entry(model, x, name) for x in MOMENTA for name in _NAMES]
        if lines := [_line(x, complete) for x in cells if x in complete]:
            heading = f"## {title}, {table.STEPS:,} steps of {table.BATCHES[model]:,} tokens"
            parts += [heading, table_of(lines)]
    return "\n\n".join(parts) + "\n"


def paper_picture(complete: Complete) -> Figure:
    """Draws the large model's mean loss curves, and below them the distance from the control."""
    figure = new_figure(10.0, 6.5)
    panels = figure.subplots(2, len(MOMENTA), sharex=True, sharey="row")
    for (losses, distances), optimizer in zip(panels.T, MOMENTA, strict=True):
        curves = {
            cell.name: np.mean([x.curve for x in found.ours], axis=0).T
            for cell, found in complete.items()
            if (cell.model, cell.optimizer) == (UNTIED_MILLION, optimizer)
        }
        for name in filter(curves.__contains__, _NAMES):
            tokens, loss = curves[name]
            color = "black" if name == CONTROL else f"C{_NAMES.index(name) - 1}"
            losses.plot(tokens / 1e6, loss, color=color, label=name)
            if CONTROL in curves:
                above = 100 * (loss / np.interp(tokens, *curves[CONTROL]) - 1)
                distances.plot(tokens / 1e6, above, color=color)
        if curves:
            losses.legend(frameon=False)
        losses.set_title(f"{_OPTIMIZERS[optimizer]}, {_TITLES[UNTIED_MILLION]}")
        distances.set_xlabel("Millions of tokens")
    panels[0, 0].set_ylabel(f"Loss on {CURVE_TOKENS:,} held-out bytes")
    panels[1, 0].set_ylabel("% above data-parallel")
    return figure
