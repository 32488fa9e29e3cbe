"""The leader's CPU time per round of a small model, today and at the latest release."""

import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import click

from benchmarks.harness.journals import read_lines
from benchmarks.harness.output import publish
from benchmarks.harness.process import SYNCHRONIZER
from benchmarks.harness.process_set import ProcessSet
from benchmarks.harness.released import LATEST, ROOT, built, import_variables
from benchmarks.speed.measuring import bars, ratios, summary
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.text import markdown_table

DATA_MODES: Final = {"shards": "fixed shards", "leases": "leased data"}
WARM_UP_STEPS: Final = 72
"""A learner's reserve of leases is full after 64 steps."""
STEPS_PER_WINDOW: Final = 24


class Usage(NamedTuple):
    """A leader's totals since its start."""

    cpu_s: float
    num_rounds: int
    num_pushes: int


class Workload(NamedTuple):
    """The settings that both fleets share."""

    data_mode: str
    num_learners: int
    step_s: float


class PacedFleet(ProcessSet):
    """A leader with default settings and its learners, all from one source tree."""

    def __init__(self, stack: ExitStack, source: Path, workload: Workload, phase: float) -> None:
        super().__init__(stack, variables=import_variables(source) | {"OMP_NUM_THREADS": "1"})
        data_mode, num_learners, step_s = workload
        address, page = (f"127.0.0.1:{port}" for port in free_ports(0, 0))
        self._journal = self.folder / "journal"
        command = [
            *(*SYNCHRONIZER, "serve", f"--address={address}", f"--http-address={page}"),
            *(f"--store={self.folder / 'store'}", f"--journal={self._journal}"),
            *(f"--num-learners={num_learners}", f"--data-mode={data_mode}"),
        ]
        self.leader = self.start("leader", command)
        learners = [sys.executable, "-m", "benchmarks.cost.paced_learners"]
        self.start("learners", [*learners, address, num_learners, step_s, phase])

    def read_usage(self) -> Usage:
        """Waits for the next round, so that no round counts in part, and returns the totals."""
        num_before = len(self._count_pushes())
        self.wait_until(lambda: len(self._count_pushes()) > num_before, "a round")
        pushes = self._count_pushes()
        return Usage(self.leader.cpu_s(), len(pushes), sum(pushes))

    def _count_pushes(self) -> list[int]:
        return [len(x["contributors"]) for x in read_lines(self._journal, "round")]


def observe(fleets: Sequence[PacedFleet], step_s: float, num_windows: int) -> list[list[Usage]]:
    """Returns each fleet's totals at the borders of the windows, which follow a warm-up."""
    for fleet in fleets:
        fleet.read_usage()
    usages: list[list[Usage]] = [[] for _ in fleets]
    for num_steps in [WARM_UP_STEPS, *[STEPS_PER_WINDOW] * num_windows]:
        time.sleep(num_steps * step_s)
        for fleet, own in zip(fleets, usages, strict=True):
            own.append(fleet.read_usage())
    return usages


def compare(today: Sequence[Usage], released: Sequence[Usage]) -> dict[str, list[float]]:
    """Returns the columns of the table, with a value for each window."""
    columns: dict[str, list[float]] = {}
    for name, usages in {"today": today, LATEST: released}.items():
        times_ms = columns[f"{name}, ms"] = []
        pushes = columns[f"{name}, pushes"] = []
        for before, after in pairwise(usages):
            num_rounds = after.num_rounds - before.num_rounds
            times_ms.append(1e3 * (after.cpu_s - before.cpu_s) / num_rounds)
            pushes.append((after.num_pushes - before.num_pushes) / num_rounds)
    columns["ratio"] = ratios(columns["today, ms"], columns[f"{LATEST}, ms"])
    return columns


@click.command(help=__doc__, context_settings={"show_default": True})
@click.option("--learners", type=click.IntRange(1), default=8, help="Learners of each fleet.")
@click.option("--step-s", type=click.FloatRange(0.01), default=0.25, help="Time of an inner step.")
@click.option(
    "--windows", type=click.IntRange(1), default=10, help=f"Repeats of {STEPS_PER_WINDOW} steps."
)
def main(learners: int, step_s: float, windows: int) -> None:
    """Measures and publishes."""
    results = {}
    with built(LATEST) as released:
        for mode, name in DATA_MODES.items():
            workload = Workload(mode, learners, step_s)
            # The fleets step in turns, because the speed of a shared machine drifts.
            with ExitStack() as stack:
                fleets = [
                    PacedFleet(stack, ROOT, workload, phase=0.0),
                    PacedFleet(stack, released, workload, phase=0.5),
                ]
                results[name] = compare(*observe(fleets, step_s, windows))
    rows = [[name, *map(summary, own.values())] for name, own in results.items()]
    markdown = (
        f"The leader's CPU time and the pushes that it merges per round, with {learners} learners "
        f"and steps of {step_s:g} s: the median and the range of {windows} windows.\n\n"
    ) + markdown_table(["", *results["fixed shards"]], rows)
    shares = {name: own["ratio"] for name, own in results.items()}
    publish("rounds", results, markdown, bars(f"CPU time over {LATEST}'s", shares), kind="bench")


if __name__ == "__main__":
    main()
