"""Resident memory of a synchronizer process: 100M parameters, 8 learners, pushes that fail."""

from __future__ import annotations

import asyncio
import tempfile
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import linear_regression
from typing import TYPE_CHECKING, Final

import click

from benchmarks.harness.output import publish
from benchmarks.load.processes import Synchronizer
from benchmarks.proofs.load import Measured
from benchmarks.speed.measuring import Goal, goals_table, summary
from benchmarks.speed.wire_stubs import PATIENT, Crowd
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from diloco_fleet.report.plots import new_figure
from diloco_fleet.report.text import markdown_table

if TYPE_CHECKING:
    from matplotlib.figure import Figure

LEARNERS: Final = 8
FAIL_EVERY: Final = 10
CYCLES: Final = 10
"""Merges of each fragment in the long run: all that is ever retained is there in its first half."""
PACE_S_PER_MILLION: Final = 0.2
"""An inner step, by the parameters of a fragment: about what a round takes."""
LEAST_PACE_S: Final = 0.05
_GB_PER_MIB: Final = 2**20 / 1e9
PEAK: Final = "peak, GB"


@dataclass(frozen=True, slots=True)
class Run:
    """Measurements: figures, pushes by answer, and resident GB by merges of each fragment."""

    figures: dict[str, float]
    answers: dict[str, int]
    cycles: list[float]
    resident: list[float]

    def growth(self) -> float:
        """Over the second half, by the slope, as a share of the last value."""
        half = len(self.cycles) // 2
        slope = linear_regression(self.cycles[half:], self.resident[half:]).slope
        return slope * (self.cycles[-1] - self.cycles[half]) / self.resident[-1]


async def measure(millions: float, fragments: int, retained: int, rounds: int) -> Run:
    """Runs a synchronizer for so many rounds."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        flags = ("--num-fragments", str(fragments), "--sync-interval", str(fragments), *PATIENT)
        server = Synchronizer(folder, LEARNERS, *flags, "--retained-updates", str(retained))
        stack.callback(server.stop)
        shape = fragments, round(millions * 1e6 / fragments)
        pace_s = max(PACE_S_PER_MILLION * millions / fragments, LEAST_PACE_S)
        crowd = Crowd(server.address, shape, pace_s, FAIL_EVERY)
        await stack.enter_async_context(crowd.running())
        await crowd.grow(LEARNERS)
        cycles, resident = [], []
        while crowd.global_step < rounds:
            await crowd.rounds(max(1, fragments // 10))
            cycles.append(round(crowd.global_step / fragments, 3))
            resident.append(round(server.memory_mb() * _GB_PER_MIB, 4))
        seen = Measured(after=await asyncio.to_thread(server.scrape)).figures()
        figures = {
            "rounds": crowd.global_step,
            "pushes that failed": 1 - crowd.answers[""] / crowd.answers.total(),
            "participation": seen["participation"],
            "measured H (set: P)": seen["measured_h"],
            "at the end, GB": resident[-1],
            PEAK: server.peak_memory_mb() * _GB_PER_MIB,
        }
        return Run(figures, dict(crowd.answers), cycles, resident)


def _curves(runs: dict[str, Run], bound: float) -> Figure:
    figure = new_figure(8.0, 3.5)
    axes = figure.subplots()
    for name, run in runs.items():
        axes.plot(run.cycles, run.resident, label=name)
    axes.axhline(bound, color="black", linestyle=":", label="goal")
    axes.set(xlabel="rounds / P", ylabel="resident GB", ylim=(0, None))
    axes.legend()
    return figure


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(0.1), default=100.0, help="Parameters.")
@click.option("--rounds", type=click.IntRange(250), default=2000, help="Of the long run.")
def main(millions: float, rounds: int) -> None:
    """Measures and publishes."""
    tune_allocator()
    usual = RunSettings(run_id="memory")
    plans = [(rounds // CYCLES, usual.retained_updates, rounds)]
    fragments = usual.num_fragments
    plans += [(fragments, x, (x + 1) * fragments) for x in (usual.retained_updates, 1)]
    runs = {f"P = {x[0]}, {x[1]} retained": asyncio.run(measure(millions, *x)) for x in plans}
    name, long = next(iter(runs.items()))
    bound = 3 * 8 * millions / 1e3 + 0.4
    goals = [Goal(f"{key}: {PEAK}", [x.figures[PEAK]], bound) for key, x in runs.items()]
    goals.append(Goal(f"{name}: growth in the second half, %", [100 * long.growth()], 1))
    rows = [[key, *(summary([x.figures[key]]) for x in runs.values())] for key in long.figures]
    parts = [
        f"{millions:g}M parameters, {LEARNERS} learners, bf16; one run each.",
        markdown_table(["", *runs], rows),
        goals_table(goals),
    ]
    markdown = "\n\n".join(x.strip() for x in parts) + "\n"
    data = {"millions": millions, **{key: asdict(x) for key, x in runs.items()}}
    publish("memory", data, markdown, _curves(runs, bound), kind="bench")


if __name__ == "__main__":
    main()
