"""Shrinks the slab, so that tiny fragments still span several shards."""

import contextlib
from collections.abc import Iterator
from typing import Final
from unittest import mock

from decoupled_diloco.kernels import backend, vectors
from decoupled_diloco.layout import ranges
from decoupled_diloco.values import versions
from synchronizer_server.fragments import fetches, staging

SMALL_SLAB: Final = 1024
"""Elements. Like a real slab, it consists of whole codec blocks and whole tiles of the kernels."""


@contextlib.contextmanager
def small_slabs() -> Iterator[None]:
    """Makes ranges, norms and digests use `SMALL_SLAB` in this whole process."""
    with contextlib.ExitStack() as stack:
        for module in (versions, backend, vectors, ranges, fetches, staging):
            stack.enter_context(mock.patch.object(module, "SLAB", SMALL_SLAB))
        for cached in (ranges.cut_fragment, vectors._one_unit):
            cached.cache_clear()
            stack.callback(cached.cache_clear)
        yield
