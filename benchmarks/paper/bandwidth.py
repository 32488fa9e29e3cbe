"""Table 13: the link that a model of 5B parameters needs."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from statistics import fmean
from typing import Any

from benchmarks.harness.output import SEEDS, publish, spread
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.baselines import BASELINES
from diloco_fleet.planning.model import (
    FleetModel,
)
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

SHARES = (0.5, 0.75, 0.9, 0.95, 0.99)
PAPER = {
    (1, 2): ((49, 81, 104, 113, 195), (0.58, 1.2, 1.7, 1.9, 2.2), (0.15, 0.29, 0.43, 0.49, 0.53)),
    (5, 2): ((9.5, 16, 21, 23, 49), (0.12, 0.23, 0.34, 0.39, 0.43), (0.03, 0.06, 0.08, 0.1, 0.11)),
    (1, 8): ((85, 140, 183, 198, 391), (1, 2, 3, 3.3, 3.8), (0.26, 0.51, 0.75, 0.84, 0.94)),
    (5, 8): ((17, 28, 37, 40, 49), (0.21, 0.4, 0.59, 0.68, 0.75), (0.05, 0.1, 0.15, 0.17, 0.19)),
}
"""Gbit/s of data-parallel, bf16 and int4, by seconds per step and datacenters."""


def least_link(model: FleetModel, achieved: Callable[[FleetModel], float], share: float) -> float:
    """The link at which ``achieved`` reaches ``share``, bit/s, by bisection to 0.5 %."""
    low = 1e7
    high = 1e12
    while high > 1.005 * low:
        middle = math.sqrt(low * high)
        is_enough = achieved(replace(model, link=middle)) >= share
        low, high = (low, middle) if is_enough else (middle, high)
    return high


def utilisation(method: str, run: RunSettings, model: FleetModel) -> float:
    return BASELINES[method](replace(model, duration=2000 * model.step), run).goodput


def merge_rate(run: RunSettings, model: FleetModel) -> float:
    """Merges made over merges set. Utilisation is 1 on any link: no learner waits."""
    return run.sync_interval / (simulate(model, run).merging.measured_h or math.inf)


def measure(step: int, sites: int) -> list[dict[str, Any]]:
    model = FleetModel(mtbi=math.inf, step=step, latency=1e-3, duration=600.0 * step)
    base = RunSettings.from_recipe(
        CLASSIC, num_learners=sites, push_floor_s=3600.0, push_timeout_s=3600.0
    )
    of_data_parallel, *of_codecs = PAPER[step, sites]
    links = [least_link(model, partial(utilisation, "data-parallel", base), x) for x in SHARES]
    found = [{"method": "data-parallel", "links": [links], "paper": of_data_parallel}]
    models = [replace(model, seed=seed) for seed in SEEDS]
    for codec, paper in zip(("bf16", "int4"), of_codecs, strict=True):
        run = replace(base, codec_up=codec, codec_down=codec)
        links = [[least_link(x, partial(merge_rate, run), y) for y in SHARES] for x in models]
        ends = [simulate(replace(model, link=links[0][i]), run).merging for i in (0, -1)]
        merging = "; ".join(f"{x.participation:.2f}, {x.measured_h:.1f}" for x in ends)
        found.append({"method": codec, "links": links, "paper": paper, "merging": merging})
    return found


def main() -> None:
    data = {f"{step} s, {sites} sites": measure(step, sites) for step, sites in PAPER}
    labels = [f"{share:.0%}" for share in SHARES]
    rows = []
    figure = new_figure(12, 3.5)
    for axes, (setting, found) in zip(
        figure.subplots(1, 4, sharey=True), data.items(), strict=True
    ):
        for x in found:
            gbit = [[link / 1e9 for link in seeds] for seeds in zip(*x["links"], strict=True)]
            ours = [spread(y, 2) if len(y) > 1 else f"{y[0]:.3g}" for y in gbit]
            cells = [f"{a} ({b})" for a, b in zip(ours, x["paper"], strict=True)]
            rows.append([setting, x["method"], *cells, x.get("merging", "")])
            [line] = axes.semilogy(labels, [fmean(y) for y in gbit], label=x["method"])
            axes.semilogy(labels, x["paper"], "x", color=line.get_color())
        axes.set(title=setting)
    axes.legend()
    figure.supylabel("Gbit/s (x: the paper)")
    figure.supxlabel("utilisation (data-parallel), or share of the set rate of merges")
    header = ("step", "Gbit/s (the paper's)", *labels, "participation, measured H at 50%; 99%")
    publish("bandwidth", data, markdown_table(header, rows), figure)


if __name__ == "__main__":
    main()
