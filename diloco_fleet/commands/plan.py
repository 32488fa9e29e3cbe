"""``diloco plan``: compares learner counts, quorums, sync intervals and codecs."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from rich.console import Console
from rich.table import Column, Table

from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.config.flags import IntegerRange
from decoupled_diloco.errors import Reason, UsageError
from diloco_fleet.report.plots import new_figure, save_figure
from diloco_fleet.simulation.scale.model import CODEC_BITS, COUNT, RATE, FleetModel
from diloco_fleet.simulation.scale.options import fleet_options, load_fleet
from diloco_fleet.simulation.scale.planner import GOODPUT_GIVEN_UP, Option, recommend, survey

if TYPE_CHECKING:
    from matplotlib.figure import Figure

_POSITIVE: Final = IntegerRange(min=1)
_COLUMNS: Final = (
    "M", "K", "H", "codec", "goodput", "uptime", "particip.", "measured H", "link/s", "hub/s",
    "memory",
)  # fmt: skip


@click.command()
@click.option("-M", "learners", type=_POSITIVE, multiple=True, help="learners [default: 1 to 64]")
@click.option("-K", "quorums", type=_POSITIVE, multiple=True, help="quorum [default: 1, M/2, M]")
@click.option(
    "-H",
    "intervals",
    type=_POSITIVE,
    multiple=True,
    help="sync interval [default: 24, and values that suit the link]",
)
@click.option(
    "--codec", "codecs", type=click.Choice(list(CODEC_BITS)), multiple=True,
    help="codec [default: bf16, int8, int4]",
)  # fmt: skip
@click.option("--all", "show_all", is_flag=True, help="show all combinations, not the best per M")
@click.option("--json", "as_json", is_flag=True, help="print every combination as JSON")
@click.option("--png", type=click.Path(path_type=Path, dir_okay=False), help="save a plot here")
@fleet_options()
def command(
    *, learners: Sequence[int], quorums: Sequence[int], intervals: Sequence[int],
    codecs: Sequence[str], show_all: bool, as_json: bool, png: Path | None, config: Path | None,
    **flags: object,
) -> None:  # fmt: skip
    """Compare ways to divide chips into learners, and recommend one.

    For example: diloco plan --chips 600000 --mtbi 1y --params 5e9 --link 1Gbit. Repeat -M, -K, -H
    or --codec to choose what is compared.
    """
    model, run = load_fleet(flags, config)
    tried = survey(
        model, run, learners=sorted(set(learners)), quorums=quorums,
        intervals=intervals, codecs=codecs, exhaustive=show_all or as_json,
    )  # fmt: skip
    options = []
    with Console(stderr=True).status("simulating") as status:
        for option in tried:
            status.update(f"simulating M = {option.num_learners}")
            options.append(option)
    if not options:
        raise UsageError(
            Reason.CONFIG_CONFLICT, "no M is as large as -K and --stragglers need; give a larger -M"
        )
    best = recommend(options)
    if as_json:
        document = {"recommended": best and asdict(best), "options": [asdict(x) for x in options]}
        click.echo(json.dumps(document, indent=2))
    else:
        # A fixed width keeps a narrow terminal from truncating numbers.
        Console(width=160).print(_table(options if show_all else _best_of_each(options), best))
        click.echo(f"\n{_advice(model, best)}")
    if png is not None:
        save_figure(_draw(model, options, best), png)


def _best_of_each(options: Sequence[Option]) -> list[Option]:
    groups: dict[int, list[Option]] = {}
    for option in options:
        groups.setdefault(option.num_learners, []).append(option)
    return [recommend(x) or max(x, key=lambda x: x.sync_interval) for x in groups.values()]


def _table(options: Sequence[Option], best: Option | None) -> Table:
    table = Table(*(Column(x, justify="right") for x in _COLUMNS), "", box=None, pad_edge=False)
    for x in options:
        table.add_row(
            *map(str, (x.num_learners, x.quorum, x.sync_interval, x.codec)),
            f"{x.goodput:.1%}",
            f"{x.uptime:.2%}",
            "-" if x.participation is None else f"{x.participation:.2f}",
            "-" if x.measured_h is None else f"{x.measured_h:.1f}",
            with_unit(x.link_bits_per_s, RATE),
            with_unit(x.link_bits_per_s * x.num_learners, RATE),
            f"{x.synchronizer_bytes / 2**30:,.1f} GiB",
            "recommended" if x is best else x.objection,
            style="bold" if x is best else None,
        )
    return table


def _advice(model: FleetModel, best: Option | None) -> str:
    if best is None:
        return (
            f"Nothing is recommended at --link {model.link:g} bit/s; the last column gives the "
            "reason.\n"
            "Try a faster link, a higher -H, or more --num-fragments."
        )
    hub = with_unit(best.link_bits_per_s * best.num_learners, RATE)
    return (
        f"Recommended: num_learners = {best.num_learners}, quorum = {best.quorum}, sync_interval = "
        f"{best.sync_interval}, codec {best.codec}:\nthe fewest learners within "
        f"{100 * GOODPUT_GIVEN_UP:g} points of the best goodput, merging as often as links allow.\n"
        f"The synchronizer must carry {hub}/s each way; its capacity is not simulated."
    )


def _draw(model: FleetModel, options: Sequence[Option], best: Option | None) -> Figure:
    figure = new_figure(12, 3.8)
    chips, params = (with_unit(count, COUNT) for count in (model.chips, model.params))
    figure.suptitle(f"{chips} chips, {params} parameters")
    time, link, memory = figure.subplots(1, 3)
    rows = _best_of_each(options)
    counts = [x.num_learners for x in rows]
    time.plot(counts, [100 * x.goodput for x in rows], "o-", label="goodput")
    time.plot(counts, [100 * x.uptime for x in rows], "s-", label="uptime")
    if best is not None:
        time.axvline(best.num_learners, color="black", linestyle=":", label="recommended")
    intervals = sorted({x.sync_interval for x in options})
    for codec in dict.fromkeys(x.codec for x in options):
        rates = {x.sync_interval: x.link_bits_per_s / 1e9 for x in options if x.codec == codec}
        sizes = {x.num_learners: x.synchronizer_bytes / 2**30 for x in options if x.codec == codec}
        link.semilogy(intervals, [rates[x] for x in intervals], "o-", label=codec)
        memory.plot(counts, [sizes[x] for x in counts], "o-", label=codec)
    link.axhline(model.link / 1e9, color="black", linestyle=":", label="your link")
    for axes, ticks, x_label, y_label in (
        (time, counts, "learners, M", "%"),
        (link, intervals, "inner steps between merges, H", "Gbit/s per learner, each way"),
        (memory, counts, "learners, M", "memory of a synchronizer, GiB"),
    ):
        axes.set_xscale("log", base=2)
        axes.set(xlabel=x_label, ylabel=y_label, xticks=ticks, xticklabels=ticks)
        axes.grid(visible=True, alpha=0.3)
        axes.legend()
    return figure
