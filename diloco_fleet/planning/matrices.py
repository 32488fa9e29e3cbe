"""Sizes the hub's work on whole matrices, for outer optimizers such as ``isoloco-wide``."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from synchronizer_server.capacity import costs

_LONGER_SIDE: Final = 4
"""Of the largest matrix, in widths."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixLoad:
    """What `OuterOptimizer.matrix` adds to a hub. Without that hook, every figure is 0.

    Attributes:
        width: the shorter side of most matrices.
        busy_cores: cores that are busy on average, over all shards of the leader.
        threads: threads, and cores, to provide in each process that holds the model.
        round_s: the time that the busiest process then needs for a round.
        memory_bytes: working memory of each such process.
        bits_per_s: average rate at which a shard sends to other shards, and also receives.
    """

    width: int = 0
    busy_cores: float = 0.0
    threads: int = 0
    round_s: float = 0.0
    memory_bytes: float = 0.0
    bits_per_s: float = 0.0


def usual_width(params: float) -> int:
    """Returns the width of a dense transformer: 2,048 at 1B, 4,096 at 8B and 8,192 at 64B."""
    return math.ceil(2048 * math.cbrt(params / 1e9))


def size_matrices(model: FleetModel, run: RunSettings, width: int, num_shards: int) -> MatrixLoad:
    """Provides threads for twice the average load, and for the busiest shard to keep up."""
    optimizer = OuterOptimizer.named(run.outer_optimizer)
    if not (element_s := 1e-9 * optimizer.matrix_ns(width)):
        return MatrixLoad()
    period_s = run.sync_interval * model.step / run.num_fragments
    fragment = model.params / run.num_fragments
    own = fragment / num_shards
    largest = min(_LONGER_SIDE * width**2, fragment)
    band = _LONGER_SIDE * width * min(width, optimizer.band_side or width)
    busiest = min(own + band, fragment)  # See `Band.worker`.
    # A cut through a matrix sends about a quarter of it to other shards.
    moved = min(largest / 4, own) * (num_shards - 1) / num_shards
    threads = math.ceil(max(2 * own, busiest) * element_s / period_s)
    return MatrixLoad(
        width=width,
        busy_cores=fragment * element_s / period_s,
        threads=threads,
        round_s=busiest * element_s / threads,
        memory_bytes=costs.MATRIX_COPIES * costs.FP32_BYTES * largest,
        bits_per_s=2 * 8 * costs.FP32_BYTES * moved / period_s,
    )
