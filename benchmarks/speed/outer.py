"""A round with each outer optimizer and tile: nanoseconds per parameter, on one thread."""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, summary
from benchmarks.speed.merge import round_of
from decoupled_diloco.layout import Strategy, TensorSpec, build_layout
from decoupled_diloco.outer.optimizers.isoloco_wide import flatten
from decoupled_diloco.rpc.channel import tune_allocator
from decoupled_diloco.settings import RunSettings
from diloco_fleet.report.text import markdown_table

SIZE: Final = 1 << 21
WIDTHS: Final = (1024, 4096)
LAYER: Final = {(1024, 4096): 2, (4096, 4096): 2, (14336, 4096): 2, (4096, 14336): 1}
"""The matrices of a layer of Llama 3 8B, and their numbers."""
RUNS: Final = {
    "nesterov": RunSettings(),
    "cgad": RunSettings(outer_optimizer="cgad", outer_learning_rate=0.001),
    **{
        f"isoloco, tile {x}": RunSettings(outer_optimizer="isoloco", outer_tile=x)
        for x in (8, 16, 32, 64, 128, 256)
    },
}


def measure(width: int) -> dict[str, list[float]]:
    """Times rounds of two bf16 pushes to one matrix with this many columns, by repeat."""
    tensor = TensorSpec(name="w", shape=(SIZE // width, width), dtype="float32")
    layout = build_layout([tensor], strategy=Strategy.BALANCED, num_fragments=1, overlap=0)
    seconds = interleaved({name: round_of(layout, run, 2) for name, run in RUNS.items()})
    return {name: [1e9 * x / SIZE for x in values] for name, values in seconds.items()}


def measure_layer() -> dict[str, list[float]]:
    """Times isoloco-wide on the matrices of a layer at their real size, by repeat."""
    rng = np.random.default_rng(0)
    jobs = {str(x): partial(flatten, rng.standard_normal(x, np.float32)) for x in LAYER}
    seconds = np.array(list(interleaved(jobs, repeats=2).values()))
    sizes, counts = np.prod(list(LAYER), axis=1), np.array(list(LAYER.values()))
    times = dict(zip(jobs, (1e9 * seconds / sizes[:, None]).tolist(), strict=True))
    return times | {"layer": (1e9 * (counts @ seconds) / (counts @ sizes)).tolist()}


def main() -> None:
    tune_allocator()
    times = {f"{width} columns": measure(width) for width in WIDTHS}
    table = markdown_table(
        ["round", *(f"{x}, ns per parameter" for x in times)],
        ([name, *(summary(x[name]) for x in times.values())] for name in RUNS),
    )
    whole = times["isoloco-wide"] = measure_layer()
    table += "\n\n" + markdown_table(
        ["isoloco-wide", "ns per parameter", "cores at 8B and 96 s per sync"],
        ([name, summary(x), summary([8 * ns / 96 for ns in x])] for name, x in whole.items()),
    )
    name, first = next(iter(times.items()))
    publish("outer", times, table, bars(f"ns per parameter, {name}", first), kind="bench")


if __name__ == "__main__":
    main()
