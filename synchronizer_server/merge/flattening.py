"""Warns of an outer optimizer that does not suit the size of a model's matrices."""

from __future__ import annotations

import logging
from typing import Final

from decoupled_diloco.kernels.backend import has_threads
from decoupled_diloco.layout import Layout, Piece
from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.outer.matrices import matrices_in
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import SLAB

logger = logging.getLogger(__name__)

_NARROW: Final = 1 / 8
"""The share of a matrix's directions below which tiles lose most of IsoLoCo's gain."""
_LONG_ROUND_S: Final = 1.0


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
    cost = OuterOptimizer.named(run.outer_optimizer).matrix_ns
    matrices = (x for fragment in layout.fragments for x in matrices_in(fragment.pieces))
    sync_ns = sum(x.rows * x.columns * cost(min(x.rows, x.columns)) for x in matrices)
    round_s = 1e-9 * sync_ns / layout.num_fragments / num_shards
    if round_s > _LONG_ROUND_S and not has_threads():
        logger.warning(
            "%s takes about %.1f s per round on this process's one thread, and the learners' steps "
            "during that time are overwritten; give it more cores, and set --threads "
            "(in diloco run, --merge-threads) to their number",
            run.outer_optimizer,
            round_s,
        )
