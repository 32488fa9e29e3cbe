"""`isoloco-wide` on the matrices of an 8B model, at their real size and on one thread."""

from __future__ import annotations

from functools import partial
from typing import Final

import numpy as np

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, summary
from decoupled_diloco.outer.optimizers.isoloco_wide import flatten
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.report.text import markdown_table

LAYER: Final = {(1024, 4096): 2, (4096, 4096): 2, (14336, 4096): 2, (4096, 14336): 1}
"""The shapes in a layer of Llama 3 8B, and how many matrices have each."""


def measure() -> dict[str, list[float]]:
    """Returns the nanoseconds per parameter of each shape and of the layer, by repeat."""
    rng = np.random.default_rng(0)
    jobs = {str(x): partial(flatten, rng.standard_normal(x, np.float32)) for x in LAYER}
    seconds = np.array(list(interleaved(jobs, repeats=2).values()))
    sizes, counts = np.prod(list(LAYER), axis=1), np.array(list(LAYER.values()))
    times = dict(zip(jobs, (1e9 * seconds / sizes[:, None]).tolist(), strict=True))
    return times | {"layer": (1e9 * (counts @ seconds) / (counts @ sizes)).tolist()}


def main() -> None:
    tune_allocator()
    times = measure()
    table = markdown_table(
        ["matrix", "ns per parameter", "busy cores at 8B and 96 s per sync"],
        ([name, summary(x), summary([8 * ns / 96 for ns in x])] for name, x in times.items()),
    )
    publish("flattening", times, table, bars("ns per parameter", times), kind="bench")


if __name__ == "__main__":
    main()
