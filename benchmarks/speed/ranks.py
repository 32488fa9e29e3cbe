"""The busiest rank's bookkeeping in simulated islands of two sizes, with Llama 3 70B's shapes."""

from __future__ import annotations

import gc
import tracemalloc

import click

from benchmarks.harness.output import publish
from benchmarks.island.simulated import SimulatedIsland, llama_70b, timed
from benchmarks.speed.measuring import bars
from diloco_fleet.report.text import markdown_table

MAX_GROWTH = 2.0
REPEATS = 3


def measure(num_layers: int, num_ranks: int, *, recovers: bool) -> dict[str, float]:
    """Returns the higher figures of rank 0 and of the slowest other rank."""
    gc.disable()  # One thread would pay for the objects of all.
    island = SimulatedIsland(llama_70b(num_layers), (1, num_ranks), recovers=recovers)
    gc.freeze()
    gc.enable()
    slowest = max(range(1, num_ranks), key=lambda rank: sum(island.seconds[rank].values()))
    rows = [measure_rank(island, rank) for rank in (0, slowest)]
    return {key: max(row[key] for row in rows) for key in rows[0]}


def measure_rank(island: SimulatedIsland, rank: int) -> dict[str, float]:
    """Returns a rank's peak memory, and its least time of each phase."""
    repeats = []
    for _ in range(REPEATS):
        with island.alone(rank) as phases:
            repeats.append(timed(phases))
    with island.alone(rank) as phases:
        tracemalloc.start()
        peak = max(tracemalloc.get_traced_memory()[1] for _ in phases)
        tracemalloc.stop()
    times = {f"{phase}, ms": 1e3 * min(x[phase] for x in repeats) for phase in repeats[0]}
    return {"memory, MB": peak / 1e6} | times


@click.command(help=__doc__)
@click.option("--ranks", type=click.IntRange(2), nargs=2, default=(16, 160), help="The two sizes.")
@click.option("--layers", type=click.IntRange(1), default=80, help="Layers of nine tensors.")
@click.option("--recovery", is_flag=True, help="Also measure a restore and a donation.")
@click.option("--write/--no-write", default=True, help="Whether to publish the result.")
def main(ranks: tuple[int, int], layers: int, recovery: bool, write: bool) -> None:
    """Measures and publishes. It fails if any figure more than doubles."""
    few, many = (measure(layers, x, recovers=recovery) for x in ranks)
    growth = {key: many[key] / few[key] for key in few}
    rows = [[key, f"{few[key]:.1f}", f"{many[key]:.1f}", f"{x:.2f}"] for key, x in growth.items()]
    table = markdown_table(["busiest rank", *(f"{x} ranks" for x in ranks), "growth"], rows)
    markdown = f"{len(llama_70b(layers))} tensors, sharded by rows, with AdamW.\n\n{table}"
    if write:
        data = {"ranks": ranks, "layers": layers, "few": few, "many": many}
        figure = bars("growth", {key: [x] for key, x in growth.items()})
        publish("ranks", data, markdown, figure, kind="bench")
    else:
        print(markdown)
    if max(growth.values()) > MAX_GROWTH:
        raise click.ClickException(f"a figure grows more than {MAX_GROWTH:g}-fold")


if __name__ == "__main__":
    main()
