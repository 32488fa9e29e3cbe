"""Table 5, its timing: eight learners of different speeds, by quorum and grace window."""

import math
from dataclasses import asdict, replace
from statistics import fmean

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

MODEL = FleetModel(mtbi=math.inf, params=2e9, speed_spread=0.18, step_jitter=0.1, duration=3600.0)
RUNS = {
    "K = 8, no grace": (
        RunSettings.from_recipe(CLASSIC, num_learners=8, quorum=8, grace=False),
        84,
    ),
    "K = 1, no grace": (RunSettings.from_recipe(CLASSIC, num_learners=8, grace=False), 100),
    "K = 1, no grace, not paced": (
        RunSettings.from_recipe(
            CLASSIC, num_learners=8, grace=False, sync_interval=1, num_fragments=24
        ),
        100,
    ),
    "K = 1, grace": (RunSettings.from_recipe(CLASSIC, num_learners=8), 100),
}


def main() -> None:
    models = [replace(MODEL, seed=seed) for seed in SEEDS]
    figure = new_figure(7, 3.5)
    axes = figure.subplots()
    rows = []
    data = {}
    for name, (run, paper) in RUNS.items():
        outcomes = [simulate(model, run) for model in models]
        merged = [x.merging for x in outcomes]
        data[name] = [asdict(x.availability) | asdict(x.merging) for x in outcomes]
        goodput = spread(100 * x.availability.goodput for x in outcomes)
        participation = spread((x.participation for x in merged), 3)
        rows.append([name, goodput, paper, participation, spread(x.measured_h for x in merged)])
        shares = [
            fmean(x.contributors.get(n, 0) / x.num_rounds for x in merged) for n in range(1, 9)
        ]
        axes.plot(range(1, 9), shares, "o-", label=name)
    for name in ("Streaming DiLoCo", "elastic data-parallel"):
        # A link without bounds leaves only the waiting for the slowest.
        ideal = [replace(model, link=1e15, latency=1e-6) for model in models]
        data[name] = [
            asdict(BASELINES[name](x, RunSettings.from_recipe(CLASSIC, num_learners=8)))
            for x in ideal
        ]
        rows.append([name, spread(100 * x["goodput"] for x in data[name]), "", "", ""])
    axes.set(xlabel="contributors", ylabel="share of rounds")
    axes.legend()
    header = ("", "goodput, %", "the paper's", "participation", "measured H")
    publish("heterogeneity", data, markdown_table(header, rows), figure)


if __name__ == "__main__":
    main()
