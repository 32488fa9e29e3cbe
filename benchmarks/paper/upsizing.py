"""Figure 12: what it costs to add a learner, by the time that a copy of the model takes."""

import math
from dataclasses import replace
from statistics import fmean

from benchmarks.harness.output import SEEDS, publish, spread
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import (
    INNER_STATE_BITS,
    PARAMETER_BITS,
    FleetModel,
)
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

COPY_STEPS = (1, 2, 4, 6, 8, 12, 24)
MODEL = FleetModel(mtbi=math.inf, step=1.0, day=100.0, night=1e4, duration=400.0, scavenged=1)
RUN = RunSettings.from_recipe(CLASSIC, num_learners=4)


def measure(copy_steps: int, seed: int) -> dict[str, float]:
    """Times in inner steps; a copy is the parameters in fp32."""
    link = MODEL.params * PARAMETER_BITS / (copy_steps * MODEL.step)
    model = replace(MODEL, link=link, seed=seed)
    outcome = simulate(model, RUN)
    [(joining_s, from_peer)] = outcome.recoveries
    state_s = model.transfer_s(model.params * (PARAMETER_BITS + INNER_STATE_BITS))
    return {
        "data-parallel stands still": state_s / model.step,
        "the fleet stands still": outcome.availability.downtime_s / model.step,
        "the newcomer waits": joining_s / model.step,
        "share that got inner state": float(from_peer),
        "participation": outcome.merging.participation,
        "measured H": outcome.merging.measured_h,
    }


def main() -> None:
    data = {steps: [measure(steps, seed) for seed in SEEDS] for steps in COPY_STEPS}
    names = list(data[COPY_STEPS[0]][0])
    rows = [[k, *(spread((x[name] for x in v), 2) for name in names)] for k, v in data.items()]
    figure = new_figure(7, 3.5)
    axes = figure.subplots()
    for name in names[:3]:
        axes.plot(COPY_STEPS, [fmean(x[name] for x in v) for v in data.values()], "o-", label=name)
    axes.set(xlabel="inner steps that a copy of the model takes", ylabel="inner steps")
    axes.legend()
    publish("upsizing", data, markdown_table(("steps per copy", *names), rows), figure)


if __name__ == "__main__":
    main()
