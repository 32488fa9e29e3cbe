"""Selects the implementation of the kernels, and runs them slab by slab."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from decoupled_diloco.v1.trace_pb2 import Platform
from decoupled_diloco.values.versions import SLAB

try:
    from decoupled_diloco.kernels._native import combine, outer_step

    IMPLEMENTATION = "C"
except ImportError:
    from decoupled_diloco.kernels.reference import combine, outer_step

    IMPLEMENTATION = "NumPy"

__all__ = [
    "IMPLEMENTATION",
    "NUMPY_REMEDY",
    "combine",
    "map_slabs",
    "outer_step",
    "run_ranges",
    "this_platform",
    "use_threads",
]

T = TypeVar("T")

NUMPY_REMEDY: Final = (
    "the NumPy kernels give the same results, but are slower than the C kernels; install gcc and "
    "Python's headers, then reinstall decoupled-diloco with pip's --no-cache-dir (in a checkout: "
    "make kernels)"
)

_pools: Final[list[ThreadPoolExecutor]] = []


def this_platform() -> Platform:
    """Returns the platform of a process that computes only with the kernels."""
    return Platform(kernels=IMPLEMENTATION)


def use_threads(count: int) -> None:
    """Sets the number of threads that this process runs kernels on. No result depends on it."""
    _pools[:] = [ThreadPoolExecutor(count, thread_name_prefix="kernels")] if count > 1 else []


def map_slabs(num_elements: int, work: Callable[[int, int], T]) -> list[T]:
    """Calls ``work(start, stop)`` for each slab of a vector, and returns the results in order."""
    starts = range(0, num_elements, SLAB)
    stops = (min(start + SLAB, num_elements) for start in starts)
    run = _pools[0].map if _pools and len(starts) > 1 else map
    return list(run(work, starts, stops))


def run_ranges(num_elements: int, work: Callable[[int, int], object]) -> None:
    """Like `map_slabs`, but with a single range where slabs would only cost calls."""
    if _pools or IMPLEMENTATION != "C":  # NumPy needs slabs to keep its temporaries small
        map_slabs(num_elements, work)
    elif num_elements:
        work(0, num_elements)
