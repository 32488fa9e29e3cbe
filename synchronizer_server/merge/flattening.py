"""The time and the threads that flattening takes, and warnings where it does not suit a model."""

import logging
import math
from functools import cache
from typing import Final

from decoupled_diloco import machine
from decoupled_diloco.kernels.backend import num_threads
from decoupled_diloco.layout import Layout, Piece, ranges_of
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.outer.bands import choose_workers
from decoupled_diloco.outer.matrices import Matrix, lookup_tables, matrices_in
from decoupled_diloco.recipes import CLASSIC, WIDE_OPTIMIZERS
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB

logger = logging.getLogger(__name__)

_NARROW: Final = 1 / 8
"""The share of a matrix's directions below which tiles lose most of IsoLoCo's gain."""
_LONG_ROUND_S: Final = 1.0
_LEAST_MATRIX_S: Final = 3e-4
"""The time that even the smallest matrix takes, which is spent in the interpreter."""


def may_skip_flattening(run: RunSettings) -> bool:
    """Whether a hub that cannot afford the run's flattening takes Nesterov's step instead."""
    return run.recipe != CLASSIC and run.outer_optimizer in WIDE_OPTIMIZERS


def threads_for(threads: int, run: RunSettings) -> int:
    """Returns the kernels' threads in a process of the hub, given its setting ``threads``."""
    return threads or (math.ceil(machine.cores()) if may_skip_flattening(run) else 1)


def usable_cores() -> float:
    """Returns the cores on which this process flattens."""
    return min(num_threads(), machine.cores())


def flattened_matrices(layout: Layout, run: RunSettings) -> list[list[Matrix]]:
    """Returns, by fragment, the matrices that `OuterOptimizer.matrix` gets after the warm-up."""
    optimizer = OuterOptimizer.named(run.outer_optimizer)
    if optimizer.matrix is OuterOptimizer.matrix:
        return [[] for _ in layout.fragments]
    spared = lookup_tables(layout) if optimizer.spares_lookup_tables else ()
    return [list(matrices_in(fragment.pieces, spared)) for fragment in layout.fragments]


def busiest_times_s(layout: Layout, run: RunSettings, num_shards: int) -> list[float]:
    """Returns, by fragment, the time that one core is expected to need on the busiest shard."""
    optimizer = OuterOptimizer.named(run.outer_optimizer)

    @cache
    def estimate(rows: int, columns: int) -> float:
        time_s = 1e-9 * (rows * columns) * optimizer.matrix_ns(min(rows, columns))
        return max(time_s, _LEAST_MATRIX_S) if time_s else 0.0

    times = []
    for fragment, matrices in enumerate(flattened_matrices(layout, run)):
        ranges = ranges_of(layout, fragment, num_shards)
        by_shard = [0.0] * num_shards
        for band, shard in choose_workers(matrices, optimizer.band_side, ranges).items():
            by_shard[shard] += estimate(band.rows, band.columns)
        times.append(max(by_shard))
    return times


def warn_of_narrow_tiles(layout: Layout, run: RunSettings) -> None:
    """Warns if ``isoloco`` would hardly flatten most of the model."""
    if run.outer_optimizer != "isoloco":
        return
    pieces = (x for fragment in layout.fragments for x in fragment.pieces)
    missed = sum(x.num_elements for x in pieces if _is_missed(x, run.outer_tile))
    if (share := missed / layout.num_parameters) > 1 / 2:
        logger.warning(
            "isoloco gains little over nesterov here, because %.0f %% of the parameters lie in "
            "stacked matrices, or in matrices far larger than its tiles; use isoloco-wide, whose "
            "cores `diloco plan` counts",
            100 * share,
        )


def _is_missed(piece: Piece, side: int) -> bool:
    if len(piece.shape) != 2:
        return any(matrices_in([piece]))
    return min(side, SLAB / piece.shape[1]) < _NARROW * min(piece.shape)


def warn_of_one_thread(layout: Layout, run: RunSettings, num_shards: int) -> None:
    """Warns if the work on matrices would take long in a process that has the default threads."""
    round_s = sum(busiest_times_s(layout, run, num_shards)) / layout.num_fragments
    if round_s > _LONG_ROUND_S and num_threads() == 1 and not may_skip_flattening(run):
        logger.warning(
            "%s takes about %.1f s per round on this process's one thread, and the learners' steps "
            "during that time are overwritten; give it more cores, and set --threads "
            "(in diloco run, --merge-threads) to their number",
            run.outer_optimizer,
            round_s,
        )
