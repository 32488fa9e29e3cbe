"""Shared parts of the training experiments: options, seeds, table and plot."""

from __future__ import annotations

import argparse
import math
import statistics
import sys
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from benchmarks.harness.output import SEEDS, publish, spread
from benchmarks.paper.training import MODELS, Trained, Trial, train_once
from decoupled_diloco.config.spellings import TIME
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table
from learner_client.train.corpus import open_corpus, write_corpus
from learner_client.train.tokenizer import build_tokenizer

if TYPE_CHECKING:
    from matplotlib.figure import Figure

CACHE: Final = Path(__file__).parents[2] / ".make" / "paper"
STEPS: Final = 1200
BATCH: Final = 512
LEARNING_RATES: Final = {BATCH: 0.02, 32 * BATCH: 0.04}
"""By batch; the same is best for data-parallel and for a fleet."""

OUTER: Final = (0.4, 0.7)
OUTER_OF_AVERAGING: Final = (0.6, 0.7)
"""Learning rate and momentum. These and the inner rates are the best of `make paper-tuning`."""


@dataclass(frozen=True, slots=True)
class Row:
    """One line of a table.

    Attributes:
        paper: the paper's figures for it.
        against: name of the row that it is compared with, seed by seed, beside data-parallel.
    """

    name: str
    trial: Trial
    paper: str = "-"
    against: str | None = None


Results = dict[Trial, list[Trained]]
"""The results of every trial, one per seed."""


def data_parallel(trial: Trial) -> Trial:
    """The baseline of a trial: the same model and tokens, the learners' batches as one."""
    return Trial(
        steps=trial.steps,
        batch=trial.batch,
        model=trial.model,
        learning_rate=LEARNING_RATES[max(trial.batch, BATCH)],
        data_parallel=True,
    )


def failing(trial: Trial) -> Trial:
    """The same where each of the 1.2m chips fails once a year."""
    return trial.with_fleet(mtbi=TIME["y"])


def with_large_batch(trial: Trial) -> Trial:
    """The same with 32 times the batch, and so the tokens."""
    return replace(trial, batch=32 * BATCH, learning_rate=LEARNING_RATES[32 * BATCH])


def with_outer(trial: Trial, learning_rate: float, momentum: float) -> Trial:
    """The same with another outer optimizer."""
    return trial.with_run(outer_learning_rate=learning_rate, outer_momentum=momentum)


def compare(name: str, rows_of: Callable[[Trial], list[Row]], seeds: Sequence[int] = SEEDS) -> None:
    """The command of an experiment: trains what is not in `CACHE` yet, and publishes."""
    parser = argparse.ArgumentParser(prog=f"make paper-{name}", description=rows_of.__doc__)
    parser.add_argument("--steps", type=int, default=STEPS, help="token budget, in batches")
    parser.add_argument("--model", choices=MODELS, default=MODELS[0])
    options = parser.parse_args()
    if options.steps < 100:
        parser.error(f"--steps is {options.steps}; at least 100, to merge every fragment twice")
    if not (text := CACHE / "corpus").exists():
        write_corpus([], text, build_tokenizer("bytes"), sequence_length=1)
    corpus = open_corpus(text)
    base = Trial(
        steps=options.steps, model=options.model, batch=BATCH, learning_rate=LEARNING_RATES[BATCH]
    )
    rows = rows_of(with_outer(base, *OUTER))
    results: Results = {}
    for row in rows:
        print(f"training: {row.name}", file=sys.stderr)
        for trial in (row.trial, data_parallel(row.trial)):
            results[trial] = [train_once(replace(trial, seed=x), corpus, CACHE) for x in seeds]
    data = {
        "corpus": asdict(corpus.info),
        "seeds": list(seeds),
        "rows": [_record(row, results) for row in rows],
    }
    models = ", ".join(sorted({row.trial.model for row in rows}))
    caption = f"Model: {models}. Seeds: {', '.join(map(str, seeds))}.\n\n"
    publish(name, data, caption + table(rows, results), _picture(name, rows, results))


def _record(row: Row, results: Results) -> dict[str, object]:
    """A row for JSON; of fleet and run, what is not the default of their class."""
    settings = asdict(row.trial)
    del settings["seed"]
    for key, part in (("fleet", row.trial.fleet), ("run", row.trial.run)):
        usual = asdict(type(part)())
        changed = {k: v for k, v in settings.pop(key).items() if v != usual[k]}
        if not row.trial.data_parallel:
            settings[key] = {k: "inf" if v == math.inf else v for k, v in changed.items()}
    return {
        "name": row.name,
        "paper": row.paper,
        "settings": settings,
        "runs": [
            {k: v for k, v in asdict(x).items() if k != "accuracy"} for x in results[row.trial]
        ],
        "data_parallel_losses": [x.loss for x in results[data_parallel(row.trial)]],
    }


def _excess(results: Results, trial: Trial, over: Trial) -> list[float]:
    """By how many per cent the loss is higher, seed by seed."""
    pairs = zip(results[trial], results[over], strict=True)
    return [100.0 * (ours.loss / theirs.loss - 1.0) for ours, theirs in pairs]


def _spread(values: Sequence[float], digits: int) -> str:
    return spread(values, digits) if len(values) > 1 else f"{values[0]:.{digits}f}"


def _mean(values: Sequence[float | None], form: str) -> str:
    known = [x for x in values if x is not None]
    return format(statistics.fmean(known), form) if known else "-"


def table(rows: Sequence[Row], results: Results) -> str:
    """The rows as Markdown, without the columns that none of them fills."""
    trials, lines = {row.name: row.trial for row in rows}, []
    for row in rows:
        trial, runs, baseline = row.trial, results[row.trial], data_parallel(row.trial)
        count = 1 if trial.data_parallel else trial.run.num_learners
        over_baseline = over_other = "-"
        if trial != baseline:
            over_baseline = _spread(_excess(results, trial, baseline), 2)
        if row.against:
            excess = _excess(results, trial, trials[row.against])
            over_other = f"{_spread(excess, 2)} ({row.against})"
        lines.append(
            {
                "run": row.name,
                "loss": _spread([x.loss for x in runs], 3),
                "% above data-parallel": over_baseline,
                "% above (run)": over_other,
                "goodput": _mean([x.goodput for x in runs], ".0%"),
                "participation": _mean([x.participation for x in runs], ".2f"),
                "measured H": _mean([x.measured_h for x in runs], ".1f"),
                "T/H": _mean([x.merges for x in runs], ".0f"),
                "batch": f"{count} x {trial.batch // count}",
                "tokens": _mean([x.num_tokens for x in runs], ",.0f"),
                "paper: text / vision": row.paper,
            }
        )
    names = [name for name in lines[0] if any(line[name] != "-" for line in lines)]
    return markdown_table(names, ([line[name] for name in names] for line in lines))


def _picture(name: str, rows: Sequence[Row], results: Results) -> Figure:
    shown = [row for row in rows if row.trial != data_parallel(row.trial)]
    figure = new_figure(8.0, 1.2 + 0.35 * len(shown))
    axes = figure.subplots()
    for place, row in enumerate(shown):
        excess = _excess(results, row.trial, data_parallel(row.trial))
        axes.barh(place, statistics.fmean(excess), color="lightsteelblue")
        axes.plot(excess, [place] * len(excess), "k.")
    axes.set_yticks(range(len(shown)), [row.name for row in shown])
    axes.invert_yaxis()
    axes.axvline(0.0, color="black", linewidth=0.8)
    axes.set(title=name, xlabel="loss above data-parallel on equal tokens, % (dots: seeds)")
    return figure
