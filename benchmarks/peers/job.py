"""A worker's job description. The peers' environments import this module too."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

PORT: Final = 29510
TENSORS: Final = 48
OUTER_LEARNING_RATE: Final = 0.8
OUTER_MOMENTUM: Final = 0.4
LIMIT_S: Final = 300.0
SYNC_INTERVAL: Final = 24
STREAMED_FRAGMENTS: Final = 12
"""In training: the most with which torchft can overlap a merge with an inner step."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """One process of a fleet.

    Attributes:
        system: ours, torchft or hivemind.
        width: the columns of each matrix, in `benchmarks.cost`.
        far_workers: so many of the workers, the last ones, are in a second site.
        has_site_shards: each worker's host has a shard of ours, and the first has the leader too.
        recipe: ours. Classic takes the peers' outer step, with error feedback.
        codec: ours, both ways.
        hub: address of the host of synchronizer or lighthouse.
        folder: shared by the fleet.
    """

    system: str
    millions: float
    workers: int
    width: int = 512
    far_workers: int = 0
    has_site_shards: bool = False
    heartbeat_timeout_s: float = 5.0
    recipe: str = "classic"
    codec: str = "int4"
    rank: int = 0
    hub: str = ""
    folder: str = ""
