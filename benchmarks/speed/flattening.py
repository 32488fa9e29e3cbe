"""`isoloco-wide` on the matrices of an 8B model at their real size, beside PyTorch's product."""

import time
from functools import partial
from typing import Final

import click
import numpy as np
import torch

from benchmarks.harness.output import publish
from benchmarks.speed.measuring import bars, interleaved, summary
from decoupled_diloco.kernels import use_threads
from decoupled_diloco.outer.matrices import Matrix, MatrixWork
from decoupled_diloco.outer.optimizers.isoloco_wide import MAX_SIDE, flatten
from decoupled_diloco.rpc.channel import tune_allocator
from diloco_fleet.report.text import markdown_table

LAYER: Final = {(1024, 4096): 2, (4096, 4096): 2, (14336, 4096): 2, (4096, 14336): 1}
"""The shapes in a layer of Llama 3 8B, and how many matrices have each."""
SIDE: Final = 2048
REPEATS: Final = 2


def least_operations(shape: tuple[int, int]) -> float:
    """Returns the floating-point operations that flattening needs, with all symmetry used."""
    band = min(*shape, MAX_SIDE)
    return min(shape) * band * (3 * max(shape) + band)


def measure() -> dict[str, list[float]]:
    """Returns the CPU nanoseconds per parameter of each shape and of the layer, by repeat."""
    rng = np.random.default_rng(0)
    jobs = {str(x): partial(flatten, rng.standard_normal(x, np.float32)) for x in LAYER}
    sgemm = partial(torch.mm, torch.randn(SIDE, SIDE), torch.randn(SIDE, 4 * SIDE))
    *rows, sgemm_s = np.array(list(interleaved({**jobs, "sgemm": sgemm}, REPEATS).values()))
    sizes = np.prod(list(LAYER), axis=1)
    counts = np.array(list(LAYER.values()))
    times = dict(zip(jobs, (1e9 * np.array(rows) / sizes[:, None]).tolist(), strict=True))
    operations = counts @ [least_operations(x) for x in LAYER]
    layers = {
        "layer": counts @ rows,
        "layer, at the rate of torch.mm": operations * sgemm_s / (8 * SIDE**3),
    }
    return times | {name: (1e9 * x / (counts @ sizes)).tolist() for name, x in layers.items()}


def measure_threads() -> dict[str, list[float]]:
    """Returns the elapsed nanoseconds per parameter of a round of eight matrices, by repeat."""
    matrices = [Matrix(i * SIDE**2, SIDE, SIDE) for i in range(8)]
    vector = np.random.default_rng(0).standard_normal(matrices[-1].stop, np.float32)
    work = MatrixWork(matrices, flatten, is_thread_safe=True)
    times = {1: [], 2: []}
    for count in [*times] * REPEATS:
        use_threads(count)
        began = time.perf_counter()
        work.apply(vector)
        times[count].append(1e9 * (time.perf_counter() - began) / len(vector))
    return {f"8 of {SIDE, SIDE}, elapsed, threads = {n}": x for n, x in times.items()}


@click.command(help=__doc__)
def main() -> None:
    """Measures and publishes."""
    tune_allocator()
    torch.set_num_threads(1)
    times = measure() | measure_threads()
    table = markdown_table(
        ["matrices", "ns per parameter"], ([name, summary(x)] for name, x in times.items())
    )
    publish("flattening", times, table, bars("ns per parameter", times), kind="bench")


if __name__ == "__main__":
    main()
