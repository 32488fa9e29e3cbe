"""Table 1: goodput and uptime by chips and learners; 30 days without downtime."""

import math
from statistics import fmean

from benchmarks.harness.output import SEEDS, publish, spread
from decoupled_diloco.config.fields import with_unit
from decoupled_diloco.config.spellings import DAY_S
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import COUNT, FleetModel
from diloco_fleet.planning.simulate import simulate
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

CHIPS = (150e3, 300e3, 600e3, 1.2e6, 2.4e6)
FLEETS = {"1, not elastic": 1, "1": 1, "2": 2, "4": 4, "8": 8, "16": 16}
PAPER = {
    "goodput": (
        (72, 57, 38, 27, 18), (88, 80, 69, 58, 40), (94, 88, 80, 70, 54),
        (96, 93, 89, 82, 73), (98, 96, 94, 88, 80), (99, 98, 96, 93, 86),
    ),
    "uptime": (
        (72, 57, 38, 27, 18), (88, 81, 69, 59, 42), (100, 97, 96, 90, 80),
        (100, 100, 99, 99, 99), (100, 100, 100, 100, 99), (100, 100, 100, 100, 99),
    ),
}  # fmt: skip
MOST_RMS = 2.0
STATED = (
    "mtbi", "step", "slice_chips", "downscale", "upscale", "restart", "return_scale",
    "return_shape", "return_power", "params", "link", "latency", "commit",
)  # fmt: skip
HEADER = ("M", *(with_unit(x, COUNT) for x in CHIPS))

Cell = dict[str, list[float]]
"""Each figure, by seed."""


def fleet(name: str, chips: float, seed: int, days: float = 1.0) -> tuple[FleetModel, RunSettings]:
    model = FleetModel(chips=chips, seed=seed, duration=days * DAY_S, elastic=name.isdigit())
    return model, RunSettings.from_recipe(CLASSIC, num_learners=FLEETS[name])


def measure(name: str, chips: float, seeds: tuple[int, ...] = SEEDS, days: float = 1.0) -> Cell:
    outcomes = [simulate(*fleet(name, chips, seed, days)) for seed in seeds]
    return {
        "goodput": [100 * x.availability.goodput for x in outcomes],
        "uptime": [100 * x.availability.uptime for x in outcomes],
        "downtime_s": [x.availability.downtime_s for x in outcomes],
        "participation": [x.merging.participation for x in outcomes],
        "measured_h": [x.merging.measured_h for x in outcomes],
        "longest_gap_s": [x.merging.longest_gap_s for x in outcomes],
    }


def compare(cells: dict[str, list[Cell]], what: str) -> tuple[float, str]:
    """RMS of the differences from the paper in points, and both side by side."""
    rows = []
    errors = []
    far = []
    for (name, ours), theirs in zip(cells.items(), PAPER[what], strict=True):
        rows.append([name])
        for chips, cell, paper in zip(CHIPS, ours, theirs, strict=True):
            rows[-1].append(f"{spread(cell[what])} ({paper})")
            errors.append(fmean(cell[what]) - paper)
            if abs(errors[-1]) > (6 if chips == CHIPS[-1] else 3):
                far.append(f"M = {name} at {with_unit(chips, COUNT)}: {errors[-1]:+.1f}")
    rms = math.sqrt(fmean(x * x for x in errors))
    return rms, (
        f"{what.capitalize()}, % (the paper's):\n\n{markdown_table(HEADER, rows)}\n"
        f"RMS {rms:.2f} points. Beyond 3 points (6 at 2.4m): {'; '.join(far) or 'none'}.\n"
    )


def merging(cell: Cell) -> str:
    return f"{fmean(cell['participation']):.2f}, {fmean(cell['measured_h']):.1f}"


def main() -> None:
    cells = {name: [measure(name, chips) for chips in CHIPS] for name in FLEETS}
    months = {x: [measure(x, chips, SEEDS[:1], 30) for chips in CHIPS[:-1]] for x in ("8", "16")}
    errors, tables = zip(*(compare(cells, what) for what in PAPER), strict=True)
    stated = {name: getattr(FleetModel(), name) for name in STATED}
    down = [
        [
            name,
            *(
                f"{x['downtime_s'][0]:g} s, {x['longest_gap_s'][0]:.0f} s; {merging(x)}"
                for x in row
            ),
        ]
        for name, row in months.items()
    ]
    parts = [
        f"One day per cell and seed; {', '.join(f'`{k}` {v:g}' for k, v in stated.items())}.\n",
        *tables,
        "Participation, measured H (set 24):\n",
        markdown_table(HEADER, [[name, *map(merging, row)] for name, row in cells.items()]),
        "30 days, seed 0: downtime, longest time without a merge; participation, measured H:\n",
        markdown_table(HEADER[:-1], down),
    ]
    figure = new_figure(10, 4)
    for axes, what in zip(figure.subplots(1, 2), PAPER, strict=True):
        for (name, row), paper in zip(cells.items(), PAPER[what], strict=True):
            [line] = axes.plot(HEADER[1:], [fmean(x[what]) for x in row], label=f"M = {name}")
            axes.plot(HEADER[1:], paper, "x", color=line.get_color())
        axes.set(xlabel="chips", ylabel=f"{what}, % (x: the paper)")
    axes.legend(fontsize="small")
    data = {"model": stated, "chips": CHIPS, "days": cells, "months": months, "paper": PAPER}
    publish("goodput", data, "\n".join(parts), figure)
    if max(errors) > MOST_RMS or any(x["downtime_s"][0] for row in months.values() for x in row):
        raise SystemExit(f"NOT as promised: an RMS above {MOST_RMS}, or downtime in 30 days")


if __name__ == "__main__":
    main()
