"""Memory and CPU of the busiest rank of an FSDP2 or ZeRO 3 island, with one rank and with four."""

from __future__ import annotations

import statistics
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

from benchmarks.harness.output import publish
from benchmarks.harness.process import Process, wait_while_running
from benchmarks.harness.released import ROOT
from benchmarks.harness.synchronizer import Synchronizer
from benchmarks.island.launch import rank_variables
from benchmarks.peers.environments import environments_option, is_installed, version_of
from benchmarks.speed.measuring import Goal, bars, goals_table, ratios, summary
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.text import markdown_table

OURS, TORCHFT, ZERO = "ours", "torchft", "zero"
RANKS: Final = 4
LABELS: Final = {
    "memory": "memory beyond the model, bytes per parameter",
    "cpu": "CPU, ns per parameter and sync",
    "step": "training thread's CPU inside `step`, ns per parameter and sync",
}
BOUNDS: Final = {"memory": 0.35, "cpu": 0.75, "step": 0.5}
"""For the busiest of `RANKS` ranks over a single rank."""
ZERO_BOUND: Final = 0.4
"""Likewise, for the memory under ZeRO 3."""
_ZERO_PYTHON: Final = ROOT / ".make/engines/bin/python"
_STEP_S_PER_MILLION: Final = 1e-3
_MIN_STEP_S: Final = 0.02

Figures = Mapping[str, float]
Repeats = Sequence[Sequence[Figures]]
"""The figures of each rank in each repeat."""


def start_hub(stack: ExitStack, folder: Path, system: str, programs: Path) -> tuple[Process, str]:
    """Starts the synchronizer or torchft's lighthouse; returns it with its address."""
    if system != TORCHFT:
        flags = "--codec-up=int4", "--codec-down=int4", "--total-global-steps=0"
        server = Synchronizer(stack, folder, 1, *flags)
        stack.callback(server.kill)  # It would wait for the island to leave.
        return server, server.address
    address = f"127.0.0.1:{free_ports(0)[0]}"
    command = [str(programs / "torchft_lighthouse"), f"--bind={address}", "--min_replicas=1"]
    return Process(stack, [*command, "--join_timeout_ms=100"], folder / "lighthouse"), address


def measure(
    system: str, num_ranks: int, millions: float, environments: Path, step_s: float | None = None
) -> list[Figures]:
    """Runs one island beside its hub; returns the figures of each rank."""
    step_s = step_s or max(millions * _STEP_S_PER_MILLION, _MIN_STEP_S)
    programs = environments / system / "bin"
    python = str({OURS: sys.executable, ZERO: _ZERO_PYTHON}.get(system, programs / "python"))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        hub, address = start_hub(stack, Path(name), system, programs)
        ranks = []
        for rank, variables in enumerate(rank_variables(num_ranks)):
            stem = Path(name, f"rank-{rank}")
            arguments = f"{stem}.jsonl", system, address, str(millions), str(step_s)
            command = [python, "-m", "benchmarks.island.rank", *arguments]
            ranks.append(Process(stack, command, stem, variables | {"LOCAL_RANK": str(rank)}))
        wait_while_running([hub, *ranks], lambda: all(x.answers() for x in ranks))
        return [x.answers()[0] for x in ranks]


def busiest(repeats: Repeats, key: str) -> list[float]:
    """Returns the largest figure of any rank, in each repeat."""
    return [max(rank[key] for rank in ranks) for ranks in repeats]


def report(seen: Mapping[str, Mapping[int, Repeats]]) -> tuple[str, list[Goal]]:
    """Returns the table of all systems, by their numbers of ranks, and our goals."""
    rows, goals = [], []
    for key, label in LABELS.items():
        for system, by_ranks in seen.items():
            one, many = (busiest(by_ranks[count], key) for count in (1, RANKS))
            name = "this project" if system == OURS else version_of(system)
            rows.append([label, name, *map(summary, (one, many, ratios(many, one)))])
            if system == OURS:
                what = f"{label.partition(',')[0]}: {RANKS} ranks over 1"
                goals.append(Goal(what, ratios(many, one), BOUNDS[key]))
    return markdown_table(["busiest rank", "", "1 rank", f"{RANKS} ranks", "ratio"], rows), goals


def zero_report(by_ranks: Mapping[int, Repeats]) -> tuple[str, list[Goal]]:
    """Returns the table and the goal for the memory under ZeRO 3."""
    one, many = (busiest(by_ranks[count], "memory") for count in (1, RANKS))
    row = [LABELS["memory"], *map(summary, (one, many, ratios(many, one)))]
    table = markdown_table(["busiest rank", "1 rank", f"{RANKS} ranks", "ratio"], [row])
    what = f"memory beyond the model: {RANKS} ranks over 1"
    return table, [Goal(what, ratios(many, one), ZERO_BOUND)]


@click.command(help=__doc__)
@click.option("--millions", type=click.FloatRange(1), default=300.0, help="Parameters.")
@click.option("--repeats", type=click.IntRange(1), default=5, help="Runs of our islands.")
@click.option("--only", type=click.Choice(["fsdp", ZERO]), help="Measure one kind of island.")
@click.option("--torchft/--no-torchft", default=True, help="Measure torchft's DiLoCo too.")
@click.option("--write/--no-write", default=True, help="Write the results, or only print them.")
@environments_option
def main(
    millions: float, repeats: int, environments: Path, *, only: str, torchft: bool, write: bool
) -> None:
    """Measures and publishes. Exits with 1 if a goal is missed."""
    if torchft and only != ZERO and not is_installed(environments, TORCHFT):
        raise click.ClickException("torchft is not installed; run make peers, or pass --no-torchft")

    def pairs(system: str) -> dict[int, list[list[Figures]]]:
        by_ranks: dict[int, list[list[Figures]]] = {1: [], RANKS: []}
        for _ in range(1 if system == TORCHFT else repeats):  # Only ours are judged.
            for count, found in by_ranks.items():
                found.append(measure(system, count, millions, environments))
        return by_ranks

    def show(name: str, model: str, seen: dict, table: str, goals: list[Goal]) -> bool:
        parts = [f"{millions:g}M parameters in {model}, H = 24.", table, goals_table(goals)]
        markdown = "\n\n".join(x.strip() for x in parts) + "\n"
        if write:
            figure = bars("the busiest rank's share", {x.what: x.values for x in goals})
            publish(name, {"millions": millions, **seen}, markdown, figure, kind="bench")
        else:
            print(markdown)
        return any(statistics.median(x.values) > x.bound for x in goals)

    is_missed = False
    if only != ZERO:
        seen = {system: pairs(system) for system in ((OURS, TORCHFT) if torchft else (OURS,))}
        is_missed |= show("island", "fp32 under FSDP2", seen, *report(seen))
    if only != "fsdp":
        seen, model = {ZERO: pairs(ZERO)}, "bf16 with fp32 master weights under ZeRO 3"
        is_missed |= show("island-zero", model, seen, *zero_report(seen[ZERO]))
    sys.exit(is_missed)


if __name__ == "__main__":
    main()
