"""The flattening of releases up to 0.8.0, which their tapes need to replay bit for bit.

They had a matrix product of their own, with a fixed order of operations. Every operation here
decides some last bit: do not tidy the arithmetic.
"""

import itertools
import math
from collections.abc import Callable, Iterator
from functools import cache
from typing import Final

import numpy as np

from decoupled_diloco.kernels import Floats, linalg
from decoupled_diloco.layout import Layout, ranges_of
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.outer.bands import Band, choose_workers
from decoupled_diloco.outer.matrices import matrices_in
from decoupled_diloco.outer.optimizers import isoloco
from decoupled_diloco.outer.optimizers.isoloco_wide import SHIFT, SLOPE, IsolocoWide, bands_of
from decoupled_diloco.v1.trace_pb2 import Platform

_RUN: Final = 256
_SMALL: Final = 64
_MOST_SHARDS: Final = 8
"""Each further shard would double the `mixtures`."""


def is_plain(platform: Platform) -> bool:
    """Whether the leader that a tape names flattened in this way."""
    return platform.kernels in ("C", "NumPy")


def with_plain_flattening(today: type[OuterOptimizer]) -> type[OuterOptimizer]:
    """Returns an outer optimizer as those releases computed it; itself if it does not flatten."""
    if issubclass(today, IsolocoWide):
        return type(today.__name__, (today,), {"flatten": staticmethod(flatten_wide)})
    if issubclass(today, isoloco.Isoloco):
        return type(today.__name__, (today,), {"flatten": staticmethod(flatten_tile)})
    return today


def mixtures(
    optimizer: type[OuterOptimizer], layout: Layout, fragment: int, ours: Floats, theirs: Floats
) -> Iterator[Floats]:
    """Yields each other gradient that a hub may have merged in the middle of a rolling upgrade.

    A tape names neither the shards nor their releases, so only a round's digest tells which it was.

    Args:
        optimizer: the run's outer optimizer.
        layout: the run's layout.
        fragment: the round's fragment.
        ours: the merged gradient as the leader's release flattens it, fp32 [n].
        theirs: the same as the other release does.
    """
    matrices = matrices_in(layout.fragments[fragment].pieces)
    flattened = [x for x in matrices if np.any(ours[x.start : x.stop] != theirs[x.start : x.stop])]
    for num_shards in range(1, _MOST_SHARDS + 1):
        ranges = ranges_of(layout, fragment, num_shards)
        if len(ranges) < num_shards or not flattened:
            return
        if issubclass(optimizer, isoloco.Isoloco):  # Each shard flattens the tiles in its range.
            workers = {Band(x.start, x.num_elements, 1, 1, x.start): x.shard for x in ranges}
        else:
            workers = choose_workers(flattened, optimizer.band_side, ranges)
        for is_theirs in filter(any, itertools.product((True, False), repeat=num_shards)):
            mixed = ours.copy()
            for band in (band for band, shard in workers.items() if is_theirs[shard]):
                band.view(mixed)[:] = band.view(theirs)
            yield mixed


def flatten_tile(tile: Floats) -> None:
    """Like `isoloco.flatten`."""
    isoloco.flatten(tile, _product)


def flatten_wide(matrix: Floats) -> None:
    """Like `isoloco_wide.flatten`."""
    for band in bands_of(matrix):
        norm = linalg.norm(band)
        if not isoloco.MIN_NORM <= norm <= 1 / isoloco.MIN_NORM:
            continue
        band[:] *= np.float32(math.sqrt(min(band.shape)) / norm)
        if len(band) <= band.shape[1]:
            flat = _rounded_product(_whitener(band), band)
        else:
            flat = _rounded_product(band, _whitener(band.T))
        np.multiply(flat, np.float32(norm / linalg.norm(flat)), out=band)


def _whitener(wide: Floats) -> Floats:
    diagonal = np.diag_indices(len(wide))
    shifted = _rounded_product(wide, wide.T)
    shifted[diagonal] += np.float32(SHIFT)
    try:
        factor = _inverse_factor(shifted)
        result = _rounded_product(factor.T, factor)
    except ArithmeticError:
        result = np.zeros_like(shifted)
    result[diagonal] += np.float32(SLOPE)
    return result


def _inverse_factor(matrix: Floats) -> Floats:
    size = len(matrix)
    if size <= _SMALL:
        rows = np.hstack([matrix, np.eye(size)])
        for i, row in enumerate(rows):
            if not row[i] > 0:
                raise ArithmeticError("the matrix is not positive definite")
            row[:] /= np.sqrt(row[i])
            rows[i + 1 :] -= row[i + 1 : size, None] * row
        return rows[:, size:].astype(np.float32)
    half = size // 2
    result = np.zeros(matrix.shape, np.float32)
    first = _inverse_factor(matrix[:half, :half])
    coupling = _product(first, matrix[:half, half:])
    second = _inverse_factor(matrix[half:, half:] - _product(coupling.T, coupling))
    result[:half, :half] = first
    result[half:, :half] = -_product(second, _product(first.T, coupling).T)
    result[half:, half:] = second
    return result


def _rounded_product(left: Floats, right: Floats) -> Floats:
    return _product(_to_12_bits(left), _to_12_bits(right))


def _to_12_bits(matrix: Floats) -> Floats:
    bits = (matrix.view(np.uint32) + np.uint32(0x800)) & np.uint32(0xFFFFF000)
    return np.where(np.abs(matrix) < 2.0**-60, np.float32(0), bits.view(np.float32))


def _product(left: Floats, right: Floats) -> Floats:
    """Sums each run of terms in order, and then the runs."""
    product = np.zeros((len(left), right.shape[1]), np.float32)
    for first in range(0, len(right), _RUN):
        run = np.zeros_like(product)
        terms = slice(first, first + _RUN)
        _compiled()(left[:, terms].copy(), right[terms].copy(), run)
        product += run
    return product


@cache
def _compiled() -> Callable[[Floats, Floats, Floats], None]:
    from numba import njit

    def add_terms(left: Floats, right: Floats, run: Floats) -> None:
        for i in range(len(left)):
            for k in range(len(right)):
                factor = left[i, k]
                for j in range(right.shape[1]):
                    run[i, j] += factor * right[k, j]

    compiled: Callable[[Floats, Floats, Floats], None] = njit(add_terms)
    return compiled
