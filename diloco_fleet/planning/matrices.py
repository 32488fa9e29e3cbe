"""Sizes the hub's work on whole matrices, for outer optimizers such as ``isoloco-wide``."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.outer import OuterOptimizer
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import MOST_OF_LINK, FleetModel
from synchronizer_server.capacity import costs
from synchronizer_server.capacity.flattening import MOST_LOAD

_LONGER_SIDE: Final = 3.5
"""Of a layer's largest matrix, in widths, as in Llama 3."""
_LONGEST_SIDE: Final = 4
"""Of the parts into which a vocabulary's matrix is cut."""
_EXCESS_BANDS: Final = 2 / 3
"""What the busiest of many shards gets beyond its range if the shards do not balance their work."""
_MOVED_SHARE: Final = 0.3
"""Of the largest matrix: what travels for each cut, with the bands that idler shards take."""
_REMOTE_SHARE: Final = 3 / 4
"""Of a band that its shard must gather."""
_MOST_EXCHANGING: Final = 0.6
"""The share of a round's time for which bands may travel."""


@dataclass(frozen=True, slots=True, kw_only=True)
class MatrixLoad:
    """What `OuterOptimizer.matrix` adds to a hub. Without that hook, every figure is 0.

    Attributes:
        width: the shorter side of most matrices.
        busy_cores: cores that are busy on average, over all shards of the leader.
        threads: threads, and cores, to provide in each process that holds the model.
        round_s: the time that the busiest process then needs for a round, with its waits for bands.
        keeps_up: whether the shards' link is fast enough for the leader to flatten every round.
        memory_bytes: working memory of each such process.
        bits_per_s: average rate at which a shard sends to other shards, and also receives.
    """

    width: int = 0
    busy_cores: float = 0.0
    threads: int = 0
    round_s: float = 0.0
    keeps_up: bool = True
    memory_bytes: float = 0.0
    bits_per_s: float = 0.0


def usual_width(params: float) -> int:
    """Returns the width of a dense transformer: 2,048 at 1B, 4,096 at 8B and 8,192 at 64B."""
    return math.ceil(2048 * math.cbrt(params / 1e9))


def size_matrices(
    model: FleetModel, run: RunSettings, width: int, link: float, num_shards: int
) -> MatrixLoad:
    """Provides threads for twice the average load, and for the busiest shard to keep up.

    ``link`` is a shard's bandwidth to the others, bit/s.
    """
    optimizer = OuterOptimizer.named(run.outer_optimizer)
    if not (element_s := 1e-9 * optimizer.matrix_ns(width)):
        return MatrixLoad()
    period_s = run.sync_interval * model.step / run.num_fragments
    fragment = model.params / run.num_fragments
    own = fragment / num_shards
    largest = min(_LONGER_SIDE * width**2, fragment)
    band = min(_LONGER_SIDE * width * min(width, optimizer.band_side or width), fragment)
    cuts_per_shard = (num_shards - 1) / num_shards
    if optimizer.band_side:  # See `choose_workers`.
        busiest = min(math.ceil(own / band) * band, fragment)
    else:
        busiest = max(own + _EXCESS_BANDS * band * cuts_per_shard, band)
    moved = min(_MOVED_SHARE * largest, own / 2) * cuts_per_shard
    element_bits = 2 * 8 * costs.FP32_BYTES
    travel_s = element_bits / (MOST_OF_LINK * link)
    # The busiest shard moves twice the average, but waits only for its first and its last band.
    most_moved = 2 * moved
    waiting_s = min(most_moved, _REMOTE_SHARE * band) * travel_s
    working_s = MOST_LOAD * period_s - min(waiting_s, _MOST_EXCHANGING * period_s)
    threads = math.ceil(element_s * max(2 * own / period_s, busiest / working_s))
    return MatrixLoad(
        width=width,
        busy_cores=fragment * element_s / period_s,
        threads=threads,
        round_s=busiest * element_s / threads + waiting_s,
        keeps_up=most_moved * travel_s <= _MOST_EXCHANGING * period_s,
        memory_bytes=costs.MATRIX_COPIES
        * costs.FP32_BYTES
        * min(_LONGEST_SIDE * width**2, fragment),
        bits_per_s=element_bits * moved / period_s,
    )
