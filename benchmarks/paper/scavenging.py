"""Table 4, its times: four learners, and more of them for half of the work."""

import math
from dataclasses import replace
from statistics import fmean

from benchmarks.harness.output import SEEDS, publish, spread
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.baselines import BASELINES
from diloco_fleet.planning.model import (
    INNER_STATE_BITS,
    PARAMETER_BITS,
    FleetModel,
)
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

MODEL = FleetModel(mtbi=math.inf, params=2e9, day=1800.0, step_jitter=0.02)
RUN = RunSettings.from_recipe(CLASSIC, num_learners=4)
PAPER = {1: (0.90, 1.07), 2: (0.83, 1.09), 4: (0.75, 1.02), 12: (0.62, 0.80)}
"""Time of Decoupled DiLoCo and of data-parallel, by scavenged learners."""


def measure(scavenged: int, seed: int) -> dict[str, float]:
    """Time per unit of work over two days and nights, where four learners alone take 1."""
    factor = 1 + scavenged / RUN.num_learners
    night = MODEL.day / factor  # as much work as by day
    cycle = MODEL.day + night
    model = replace(MODEL, seed=seed, scavenged=scavenged, night=night, duration=2 * cycle)
    outcome = simulate(model, RUN)
    # Data-parallel: one site by day; at night two, once the second has the whole state.
    pause_s = model.transfer_s(model.params * (PARAMETER_BITS + INNER_STATE_BITS))
    across = BASELINES["elastic data-parallel"](
        model, RunSettings.from_recipe(CLASSIC, num_learners=2)
    ).goodput
    return {
        "decoupled": RUN.num_learners * model.duration / model.step / outcome.num_steps,
        "data-parallel": (MODEL.day + pause_s + night / across) / (2 * MODEL.day),
        "ideal": cycle / (2 * MODEL.day),
        "participation": outcome.merging.participation,
        "measured H": outcome.merging.measured_h,
    }


def main() -> None:
    data = {f"+{25 * count} %": [measure(count, seed) for seed in SEEDS] for count in PAPER}
    names = ("decoupled", "data-parallel", "ideal", "participation", "measured H")
    rows = [
        [name, *(spread((x[name] for x in runs), 3) for runs in data.values())] for name in names
    ]
    figure = new_figure(7, 3.5)
    axes = figure.subplots()
    for index, name in enumerate(names[:2]):
        paper = [x[index] for x in PAPER.values()]
        rows.insert(2 * index + 1, [f"{name}, the paper's", *paper])
        ours = [fmean(x[name] for x in runs) for runs in data.values()]
        [line] = axes.plot(list(data), ours, label=name)
        axes.plot(list(data), paper, "x", color=line.get_color())
    axes.set(xlabel="chips at night", ylabel="time for equal work (x: the paper)")
    axes.legend()
    publish("scavenging", data, markdown_table(("time", *data), rows), figure)


if __name__ == "__main__":
    main()
