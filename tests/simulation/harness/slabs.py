"""Shrinks the slab, so that tiny fragments still span several shards."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Final, TypeVar
from unittest import mock

from decoupled_diloco.kernels import Floats, backend, bytes_of, vectors
from decoupled_diloco.kernels.formats import Digests
from decoupled_diloco.layout import ranges
from decoupled_diloco.values import versions
from synchronizer_server.fragments import fetches, staging

T = TypeVar("T")

SMALL_SLAB: Final = 1024
"""Elements. Like a real slab, it consists of whole codec blocks and whole tiles of the kernels."""


@contextlib.contextmanager
def small_slabs() -> Iterator[None]:
    """Makes ranges, norms and digests use `SMALL_SLAB` in this whole process."""
    run_hashed = backend.run_hashed

    def run_then_hash(
        output: Floats, work: Callable[[int, int, Digests], T]
    ) -> tuple[list[T], bytes]:
        # The kernels hash real slabs, whose size is compiled in.
        return run_hashed(output, work)[0], b"".join(versions.slab_digests(bytes_of(output)))

    with contextlib.ExitStack() as stack:
        for module in (versions, vectors, ranges, fetches, staging):
            stack.enter_context(mock.patch.object(module, "SLAB", SMALL_SLAB))
        stack.enter_context(mock.patch.object(backend, "run_hashed", run_then_hash))
        for cached in (ranges.cut_fragment, vectors._one_unit):
            cached.cache_clear()
            stack.callback(cached.cache_clear)
        yield
