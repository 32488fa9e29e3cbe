"""``diloco compare``: draws the losses of several runs, and lists how their settings differ."""

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
import numpy as np

from decoupled_diloco import presence
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.layout import AUTO
from decoupled_diloco.telemetry.blocks import StepBlock
from decoupled_diloco.telemetry.stepping import clip, length
from decoupled_diloco.text import printable
from decoupled_diloco.values.curves import Curve, Point, averaged, rank_name
from diloco_fleet.admin.target import (
    RUN_HELP,
    Clusters,
    find_place,
    namespace_option,
    security_options,
)
from diloco_fleet.report.evidence import MAX_LINES, Evidence, from_hub
from diloco_fleet.report.figures import training_losses, training_windows
from diloco_fleet.report.lineage import final_blocks, leaderships
from diloco_fleet.report.plots import new_figure, plot_text, plotted_values, save_figure
from diloco_fleet.report.records import read_journal
from diloco_fleet.run_files import FLEET
from diloco_fleet.view.reading import open_run, read_evidence

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_MAX_COLUMN: Final = 24
"""A setting with a longer value, such as the command, gets a line for each run."""

_MAX_POINTS: Final = 128
"""Losses are averaged down to this, so that every run is smoothed alike."""
_OWN_TO_A_RUN: Final = frozenset({"run_id", "port"})
_UNITS: Final = (("hours", 3600.0), ("minutes", 60.0), ("seconds", 1.0))


@click.command(epilog=RUN_HELP)
@click.argument("runs", nargs=-1, required=True, metavar="RUN...")
@click.option(
    "--out",
    type=click.Path(path_type=Path, dir_okay=False),
    default="compare.png",
    show_default=True,
    help="file for the plots",
)
@namespace_option
@security_options
def command(runs: tuple[str, ...], out: Path, **flags: object) -> None:
    """Draw the losses of several runs, and list the settings in which they differ.

    The training and held-out losses are drawn over tokens and over training time. The runs may
    still be running. A RUN may also be the journal of a script that has trained alone, which
    `DILOCO_JOURNAL=alone.jsonl python train.py` writes.

    A held-out loss comes from a run's evaluator. Alone and under `diloco run`, a script may also
    pass its own to `learner.record_held_out_loss`.
    """
    compared = [_read(run, flags) for run in runs]
    save_figure(_draw_comparison(compared), out)
    differences = list(_list_differences(compared))
    long = [row for row in differences if max(map(len, row[1:])) > _MAX_COLUMN]
    rows = [["", *runs], *_list_figures(compared)]
    rows += [row for row in differences if row not in long]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        click.echo(printable("  ".join(map(str.ljust, row, widths)).rstrip()))
    for name, *values in long:
        for run, value in zip(runs, values, strict=True):
            click.echo(printable(f"{name} of {run}: {value}"))
    if not differences:
        click.echo("no known setting differs")
    click.echo(f"written: {out}")


def _read(run: str, flags: Mapping[str, object]) -> _Compared:
    place = find_place({"run": run})
    if isinstance(place, Path) and presence.is_file(place):
        return _of_lone_script(run, place)
    if isinstance(place, Clusters):  # The namespace says nothing about the other runs.
        place = find_place({**flags, "run": run})
    with open_run(place, flags) as source:
        return _of_fleet(run, read_evidence(source))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Compared:
    """One run in a comparison.

    Attributes:
        name: what the user has called it.
        training: its training loss.
        held_out: its evaluator's first loss, or else the one that its scripts have recorded.
        seconds: the training time up to some global steps, which ascend.
        settings: those that are known, by name.
    """

    name: str
    training: Curve
    held_out: Curve = ()
    seconds: Mapping[int, float]
    settings: Mapping[str, object]

    def seconds_at(self, global_step: int) -> float:
        """Returns the training time up to a global step; NaN if it is unknown."""
        if not self.seconds:
            return math.nan
        steps = list(self.seconds)
        return float(np.interp(global_step, steps, list(self.seconds.values()), left=math.nan))


def _of_fleet(name: str, run: Evidence) -> _Compared:
    """Takes the hub's curves. The time between two sessions does not count."""
    metrics = run.metrics
    times = {x.global_step: x.value for x in metrics.timeline} or {
        x.global_step: x.time for x in final_blocks(metrics.round_blocks, leaderships(metrics))
    }
    windows = training_windows(metrics)
    seconds = {step: length(clip(windows, (-math.inf, time))) for step, time in times.items()}
    losses = sorted(
        (x for x in run.curves.evaluations if x.lower().endswith("loss")), key=rank_name
    )
    return _Compared(
        name=name,
        training=run.curves.training,
        held_out=run.curves.evaluations[losses[0]] if losses else _recorded_by_learners(run),
        seconds={run.first_step: 0.0} | seconds if windows else {},
        settings=_settings_in_force(run),
    )


def _recorded_by_learners(run: Evidence) -> Curve:
    """Returns the mean of the learners' held-out losses at each global step."""
    losses = defaultdict[int, list[float]](list)
    for entry in run.metrics.evaluations:
        losses[entry.global_step].append(entry.loss)
    known = (*run.metrics.timeline, *run.curves.training)
    tokens = dict(sorted({0: 0, **{x.global_step: x.num_tokens for x in known}}.items()))
    return tuple(
        Point(step, round(np.interp(step, list(tokens), list(tokens.values()))), sum(x) / len(x))
        for step, x in sorted(losses.items())
    )


def _settings_in_force(run: Evidence) -> dict[str, object]:
    """A run directory has the settings as given. The hub's also have the first join's choices."""
    settings = {key: x for section in run.settings.values() for key, x in section.items()}
    settings |= from_hub(run.curves, run.run_id).settings.get("run", {})
    for layout in run.metrics.marks_of(FLEET, "layout"):  # A small model has fewer than were asked.
        settings["num_fragments"] = layout.values["num_fragments"]
    if settings.get("strategy") == AUTO:  # An earlier release has not stored its choice.
        del settings["strategy"]
    return settings


def _of_lone_script(name: str, journal: Path) -> _Compared:
    """Reads a learner's journal, whose inner steps take the place of global steps.

    Raises:
        UsageError: RUN_NOT_FOUND if it has no steps.
        DilocoError: STORAGE_FAILED.
    """
    metrics = read_journal(journal, MAX_LINES)
    blocks: list[StepBlock] = []
    evaluations = list(metrics.evaluations)
    starts = [mark.time for mark in metrics.marks_of(journal.name, "start")]
    for block in metrics.step_blocks.get(journal.name, ()):
        # A script that starts anew, or from a checkpoint, appends to the same journal.
        if blocks and blocks[-1].process_run != block.process_run:
            blocks = [x for x in blocks if x.global_step < block.global_step]
            kept_until = blocks[-1].time if blocks else -math.inf
            started = max((time for time in starts if time <= block.time), default=block.time)
            evaluations = [x for x in evaluations if not kept_until < x.time < started]
        blocks.append(block)
    if not blocks:
        why = f"{journal} has no steps; give the DILOCO_JOURNAL of a script that has trained alone"
        raise UsageError(Reason.RUN_NOT_FOUND, why, path=journal)
    steps = list(accumulate(x.count for x in blocks))
    tokens = list(accumulate(x.num_tokens for x in blocks))
    places = [(0, 0), *zip(steps, tokens, strict=True)]
    return _Compared(
        name=name,
        training=tuple(
            Point(step, num_tokens, x.loss_sum / x.num_losses, x.num_losses)
            for step, num_tokens, x in zip(steps, tokens, blocks, strict=True)
            if x.num_losses
        ),
        held_out=tuple(
            Point(*places[bisect_right(blocks, x.time, key=lambda block: block.time)], x.loss)
            for x in evaluations
        ),
        seconds=dict(zip(steps, accumulate(x.step_s for x in blocks), strict=True)),
        settings={"num_learners": "alone"},
    )


def _list_figures(runs: Sequence[_Compared]) -> Iterator[list[str]]:
    """Yields the title of each figure, and then its value in every run."""

    def row(title: str, value: Callable[[_Compared], float | None], form: str = ".4g") -> list[str]:
        return [title, *("-" if (x := value(run)) is None else format(x, form) for run in runs)]

    ends = [x.training[-1].num_tokens for x in runs if x.training]
    yield row("tokens", lambda x: x.training[-1].num_tokens if x.training else None, ",")
    yield row("training time, s", lambda x: max(x.seconds.values(), default=None), ",.1f")
    yield row("training loss at the end", lambda x: _loss_after(x, math.inf))
    if len(set(ends)) > 1:
        yield row(f"training loss after {min(ends):,} tokens", lambda x: _loss_after(x, min(ends)))
    yield row("held-out loss at the end", lambda x: x.held_out[-1].value if x.held_out else None)


def _loss_after(run: _Compared, num_tokens: float) -> float | None:
    return training_losses(tuple(x for x in run.training if x.num_tokens <= num_tokens))[1]


def _list_differences(runs: Sequence[_Compared]) -> Iterator[list[str]]:
    """Yields the name of each setting that has several values, and then those; "-" if unknown."""
    for name in dict.fromkeys(name for run in runs for name in run.settings):
        values = {n: _spelled(x.settings[name]) for n, x in enumerate(runs) if name in x.settings}
        if len(set(values.values())) > 1 and name not in _OWN_TO_A_RUN:
            yield [name, *(values.get(n, "-") for n in range(len(runs)))]


def _spelled(value: object) -> str:
    return " ".join(map(str, value)) if isinstance(value, tuple | list) else str(value)


def _draw_comparison(runs: Sequence[_Compared]) -> Figure:
    """Returns the losses over tokens and over time. A run has one colour throughout."""
    rows = {"training loss": [_smoothed(x.training) for x in runs]}
    if any(x.held_out for x in runs):
        rows["held-out loss"] = [x.held_out for x in runs]
    longest_s = max((x for run in runs for x in run.seconds.values()), default=0.0)
    unit, unit_s = next((x for x in _UNITS if longest_s > 2 * x[1]), _UNITS[-1])
    figure = new_figure(11, 0.4 + 3.8 * len(rows))
    grid = figure.subplots(len(rows), 2, sharex="col", sharey="row", squeeze=False)
    for (title, curves), (by_tokens, by_time) in zip(rows.items(), grid, strict=True):
        for index, (run, curve) in enumerate(zip(runs, curves, strict=True)):
            values = plotted_values(curve)
            style = {"color": f"C{index}", "marker": "." if len(curve) < 32 else ""}
            by_tokens.plot([x.num_tokens for x in curve], values, **style)
            by_time.plot([run.seconds_at(x.global_step) / unit_s for x in curve], values, **style)
        by_tokens.set_ylabel(title)
    for axes in grid.flat:
        axes.grid(visible=True, alpha=0.3)
    grid[-1][0].set_xlabel("tokens")
    grid[-1][1].set_xlabel(f"training time ({unit})")
    names = [plot_text(x.name) for x in runs]
    figure.legend(grid[0][0].lines, names, loc="outside upper center", ncols=min(len(runs), 4))
    return figure


def _smoothed(curve: Curve) -> Curve:
    """A point that is not finite stays, and so breaks the line."""
    finite = averaged(tuple(x for x in curve if not math.isnan(x.value)), _MAX_POINTS)
    return tuple(sorted((*finite, *(x for x in curve if math.isnan(x.value)))))
