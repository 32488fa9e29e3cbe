"""Memory and CPU of the busiest rank of an FSDP2 or ZeRO 3 island, with one rank and with four."""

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
from benchmarks.speed.measuring import bars, ratios, summary
from diloco_fleet.local.plan import free_ports
from diloco_fleet.report.text import markdown_table

OURS = "ours"
TORCHFT = "torchft"
ZERO = "zero"
RANKS: Final = 4
LABELS: Final = {
    "memory": "memory beyond the model, bytes per parameter",
    "cpu": "CPU, ns per parameter and sync",
    "step": "training thread's CPU inside `step`, ns per parameter and sync",
}
BOUNDS: Final = {OURS: {"memory": 0.35, "cpu": 0.75, "step": 0.5}, ZERO: {"memory": 0.4}}
"""For the busiest of `RANKS` ranks over a single rank."""
_ZERO_PYTHON: Final = ROOT / ".make/engines/bin/python"
RECIPE: Final = "finetune"
"""For a learner, this is the default recipe. Two cores could not flatten such a model in time."""
_STEP_S_PER_MILLION: Final = 2e-3
_MIN_STEP_S: Final = 0.02

Figures = Mapping[str, float]
Repeats = Sequence[Sequence[Figures]]
"""The figures of each rank in each repeat."""


def start_hub(
    stack: ExitStack, folder: Path, system: str, programs: Path, recipe: str
) -> tuple[Process, str]:
    """Starts the synchronizer or torchft's lighthouse; returns it with its address."""
    if system != TORCHFT:
        flags = "--codec-up=int4", "--codec-down=int4", "--total-global-steps=0"
        server = Synchronizer(stack, folder, 1, f"--recipe={recipe}", *flags)
        stack.callback(server.kill)  # It would wait for the island to leave.
        return server, server.address
    address = f"127.0.0.1:{free_ports(0)[0]}"
    command = [str(programs / "torchft_lighthouse"), f"--bind={address}", "--min_replicas=1"]
    return Process(stack, [*command, "--join_timeout_ms=100"], folder / "lighthouse"), address


def measure(
    system: str,
    num_ranks: int,
    millions: float,
    environments: Path,
    step_s: float | None = None,
    *,
    recipe: str = RECIPE,
) -> list[Figures]:
    """Runs one island beside its hub; returns the figures of each rank."""
    step_s = step_s or max(millions * _STEP_S_PER_MILLION, _MIN_STEP_S)
    if system == TORCHFT:
        step_s /= 2  # Its sync has twice as many steps.
    programs = environments / system / "bin"
    python = str({OURS: sys.executable, ZERO: _ZERO_PYTHON}.get(system, programs / "python"))
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        hub, address = start_hub(stack, Path(name), system, programs, recipe)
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


def shares(by_ranks: Mapping[int, Repeats], key: str) -> list[float]:
    """Returns the figure of the busiest of `RANKS` ranks over a single rank's, in each repeat."""
    return ratios(busiest(by_ranks[RANKS], key), busiest(by_ranks[1], key))


def _cells(by_ranks: Mapping[int, Repeats], key: str) -> list[str]:
    columns = busiest(by_ranks[1], key), busiest(by_ranks[RANKS], key), shares(by_ranks, key)
    return [summary(x) for x in columns]


def table(seen: Mapping[str, Mapping[int, Repeats]]) -> str:
    """Returns the table of all systems, by their numbers of ranks."""
    rows = [
        [label, "this project" if system == OURS else version_of(system), *_cells(by_ranks, key)]
        for key, label in LABELS.items()
        for system, by_ranks in seen.items()
    ]
    return markdown_table(["busiest rank", "", "1 rank", f"{RANKS} ranks", "ratio"], rows)


def zero_table(by_ranks: Mapping[int, Repeats]) -> str:
    """Returns the table of the memory under ZeRO 3."""
    row = [LABELS["memory"], *_cells(by_ranks, "memory")]
    return markdown_table(["busiest rank", "1 rank", f"{RANKS} ranks", "ratio"], [row])


def beyond_bounds(system: str, by_ranks: Mapping[int, Repeats]) -> list[str]:
    """Describes each median of `shares` that exceeds its bound."""
    return [
        f"{system}: the ratio for {key} is above {bound:g}"
        for key, bound in BOUNDS[system].items()
        if statistics.median(shares(by_ranks, key)) > bound
    ]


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
    """Measures and publishes. Exits with 1 if a ratio exceeds its bound."""
    if torchft and only != ZERO and not is_installed(environments, TORCHFT):
        raise click.ClickException("torchft is not installed; run make peers, or pass --no-torchft")

    def pairs(system: str) -> dict[int, list[list[Figures]]]:
        by_ranks: dict[int, list[list[Figures]]] = {1: [], RANKS: []}
        for _ in range(1 if system == TORCHFT else repeats):  # Only ours are judged.
            for count, found in by_ranks.items():
                found.append(measure(system, count, millions, environments))
        return by_ranks

    def show(name: str, model: str, system: str, seen: dict, figures: str) -> None:
        markdown = f"{millions:g}M parameters in {model}, recipe `{RECIPE}`.\n\n{figures}"
        if write:
            found = {LABELS[x].partition(",")[0]: shares(seen[system], x) for x in BOUNDS[system]}
            figure = bars("the busiest rank's share", found)
            publish(name, {"millions": millions, **seen}, markdown, figure, kind="bench")
        else:
            print(markdown)

    failures = []
    if only != ZERO:
        seen = {system: pairs(system) for system in ((OURS, TORCHFT) if torchft else (OURS,))}
        show("island", "fp32 under FSDP2", OURS, seen, table(seen))
        failures += beyond_bounds(OURS, seen[OURS])
    if only != "fsdp":
        seen = {ZERO: pairs(ZERO)}
        model = "bf16 with fp32 master weights under ZeRO 3"
        show("island-zero", model, ZERO, seen, zero_table(seen[ZERO]))
        failures += beyond_bounds(ZERO, seen[ZERO])
    if failures:
        raise click.ClickException("\n".join(failures))


if __name__ == "__main__":
    main()
