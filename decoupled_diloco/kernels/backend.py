"""Loads the compiled loops, checks their arguments, and runs them slab by slab."""

import ctypes
import os
from array import array
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import TYPE_CHECKING, Final

import numpy as np

from decoupled_diloco.kernels.formats import Buffers, Floats, address_of
from decoupled_diloco.threads import thread_pool
from decoupled_diloco.values.versions import SLAB, slab_digests

if TYPE_CHECKING:
    from decoupled_diloco.kernels.machine_code import Loops


Memory = Floats | memoryview
State = tuple[Floats, Floats, Floats]
"""Published copy, residual and momentum."""

_HASHED_SLABS: Final = 4
"""A single thread hashes so many at once: they fit the cache, and it rarely waits for the GIL."""

_LEAST_STREAMED_BYTES: Final = 1 << 18

_pools: Final[dict[int, ThreadPoolExecutor]] = {}
"""The one pool by its number of threads; empty for one thread."""


@cache
def load() -> Loops:
    """Returns the compiled loops. A process calls this before anything can wait for it.

    The first call after an installation compiles them, which takes a few seconds.
    """
    from decoupled_diloco.kernels.machine_code import Loops  # noqa: PLC0415 - it loads LLVM

    return Loops()


def bind[T](loop: Callable[..., T], memory: object, *arguments: object) -> Callable[[int, int], T]:
    """Returns a loop's work on a range. It keeps the memory alive, even if its caller gives up."""
    work = partial(loop, *arguments)
    vars(work)["memory"] = memory
    return work


def copy(source: Memory, target: Memory) -> None:
    """Copies contiguous memory into as many other bytes, without the GIL."""
    size = memoryview(target).nbytes
    if size < _LEAST_STREAMED_BYTES:
        ctypes.memmove(address_of(target, size, writes=True), address_of(source, size), size)
    else:
        stream([(target, source)])


def stream(jobs: Sequence[tuple[Memory, Memory]]) -> None:
    """Copies (target, source) pairs past the caches.

    The C library's copy reads each line of the target first, unless it is far larger than a tensor.
    """
    _run_jobs(load().stream_all, jobs)


def carry_over(jobs: Sequence[tuple[Memory, Memory, Memory]]) -> None:
    """Turns each (values, pushed, published) into ``(values - pushed) + published``, in place.

    The three are separate fp32 [n].
    """
    _run_jobs(load().carry_over, jobs)


def _run_jobs(loop: Callable[[int, int], object], jobs: Sequence[tuple[Memory, ...]]) -> None:
    """Runs a loop on a table, with a row of each job's size in bytes, target and sources.

    One call does all jobs, because each of them evicts the interpreter from the processor's caches.
    """
    table = array("q")
    for target, *sources in jobs:
        size = memoryview(target).nbytes
        table.extend((size, address_of(target, size, writes=True)))
        table.extend(address_of(source, size) for source in sources)
    loop(table.buffer_info()[0], len(jobs))


def outer_step(
    old: State,
    gradient: Buffers,
    optimizer: tuple[float, float, float, bool],
    new: State,
    update: Buffers,
) -> bytes | None:
    """Returns the slab digests of the new published copy, or None unless the state is finite.

    Args:
        old: the state before the step.
        gradient: the merged outer gradient.
        optimizer: learning rate, momentum, look-ahead, and whether the look-ahead is used.
        new: receives the state after the step.
        update: receives the encoded change of the published copy.
    """
    size = len(old[0])
    step = bind(
        load().outer_step,
        (old, gradient, new, update),
        *map(float, optimizer[:3]),
        bool(optimizer[3]),
        *(address_of(x, 4 * size) for x in old),
        *gradient.locate(size),
        *(address_of(x, 4 * size, writes=True) for x in new),
        *update.locate(size, writes=True),
    )
    are_finite, digests = run_hashed(new[0], step)
    return digests if all(are_finite) else None


def use_threads(count: int) -> None:
    """Sets the number of threads that this process runs kernels on. No result depends on it."""
    if count != num_threads():
        _pools.clear()
        if count > 1:
            _pools[count] = thread_pool(count, "kernels")


os.register_at_fork(after_in_child=_pools.clear)  # A fork has none of the pool's threads.


def num_threads() -> int:
    """Returns the number of threads that this process runs kernels on."""
    return max(_pools, default=1)


def run_ranges[T](num_elements: int, work: Callable[[int, int], T]) -> list[T]:
    """Calls ``work(start, stop)`` for ranges of slabs that cover a vector; returns the results."""
    # A single thread takes all at once, because it may have to wait for the GIL after each call.
    return run_each(work, _ranges(num_elements, SLAB if _pools else max(num_elements, 1)))


def run_hashed[T](output: Floats, work: Callable[[int, int], T]) -> tuple[list[T], bytes]:
    """Like `run_ranges` for a kernel that writes ``output``; also returns its slab digests."""

    def work_and_hash(start: int, stop: int) -> tuple[T, bytes]:
        return work(start, stop), b"".join(slab_digests(output[start:stop].view(np.uint8).data))

    done = run_each(work_and_hash, _ranges(len(output), SLAB if _pools else _HASHED_SLABS * SLAB))
    return [result for result, _ in done], b"".join(digest for _, digest in done)


def run_each[A, T](work: Callable[[A, A], T], jobs: Sequence[tuple[A, A]]) -> list[T]:
    """Calls ``work(*job)`` for each job on the kernels' threads, for which it must not wait."""
    pool = _pools.get(num_threads())
    run = pool.map if pool and len(jobs) > 1 else map
    return list(run(lambda job: work(*job), jobs))


def _ranges(num_elements: int, step: int) -> list[tuple[int, int]]:
    return [(x, min(x + step, num_elements)) for x in range(0, num_elements, step)]
