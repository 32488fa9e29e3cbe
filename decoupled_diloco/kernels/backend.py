"""Selects the implementation of the kernels, and runs them slab by slab."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

import numpy as np

from decoupled_diloco.kernels.formats import Digests, Floats
from decoupled_diloco.threads import thread_pool
from decoupled_diloco.v1.trace_pb2 import Platform
from decoupled_diloco.values.versions import SLAB, slab_digest

try:
    from decoupled_diloco.kernels._native import (
        carry_over,
        combine,
        copy,
        eliminate,
        matmul,
        outer_step,
    )

    IMPLEMENTATION = "C"
except ImportError:
    from decoupled_diloco.kernels.reference import (
        carry_over,
        combine,
        copy,
        eliminate,
        matmul,
        outer_step,
    )

    IMPLEMENTATION = "NumPy"

__all__ = [
    "IMPLEMENTATION",
    "NUMPY_REMEDY",
    "carry_over",
    "combine",
    "copy",
    "eliminate",
    "matmul",
    "num_threads",
    "outer_step",
    "run_each",
    "run_hashed",
    "run_ranges",
    "this_platform",
    "use_threads",
]

A = TypeVar("A")
T = TypeVar("T")

NUMPY_REMEDY: Final = (
    "the NumPy kernels give the same results, but are slower than the C kernels; install gcc and "
    "Python's headers, then reinstall decoupled-diloco with pip's --no-cache-dir (in a checkout: "
    "make kernels)"
)

_pools: Final[dict[int, ThreadPoolExecutor]] = {}
"""The one pool by its number of threads; empty for one thread."""


def this_platform() -> Platform:
    """Returns the platform of a process that computes only with the kernels."""
    return Platform(kernels=IMPLEMENTATION)


def use_threads(count: int) -> None:
    """Sets the number of threads that this process runs kernels on. No result depends on it."""
    if count != num_threads():
        _pools.clear()
        if count > 1:
            _pools[count] = thread_pool(count, "kernels")


def num_threads() -> int:
    """Returns the number of threads that this process runs kernels on."""
    return max(_pools, default=1)


def run_ranges(num_elements: int, work: Callable[[int, int], T]) -> list[T]:
    """Calls ``work(start, stop)`` for ranges of slabs that cover a vector; returns the results."""
    if 0 < num_elements <= SLAB:
        return [work(0, num_elements)]
    # Threads share the slabs, and NumPy needs them to keep its temporaries small.
    step = SLAB if _pools or IMPLEMENTATION != "C" else max(num_elements, 1)
    return run_each(work, [(x, min(x + step, num_elements)) for x in range(0, num_elements, step)])


def run_each(work: Callable[[A, A], T], jobs: Sequence[tuple[A, A]]) -> list[T]:
    """Calls ``work(*job)`` for each job on the kernels' threads, for which it must not wait."""
    pool = _pools.get(num_threads())
    run = pool.map if pool and len(jobs) > 1 else map
    return list(run(lambda job: work(*job), jobs))


def run_hashed(output: Floats, work: Callable[[int, int, Digests], T]) -> tuple[list[T], bytes]:
    """Like `run_ranges` for a kernel that writes ``output``; also returns its slab digests."""
    digests = np.empty((len(output) // SLAB, 16), dtype=np.uint8)
    results = run_ranges(len(output), lambda start, stop: work(start, stop, digests))
    rest = output[len(digests) * SLAB :].view(np.uint8)
    last = [slab_digest(rest.data)] if len(rest) else []
    return results, b"".join([digests.tobytes(), *last])
