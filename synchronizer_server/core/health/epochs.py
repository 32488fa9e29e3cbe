"""Finds fixed data shards that are used up unevenly: one repeats while another has unread data."""

from __future__ import annotations

from typing import Final, NamedTuple

_FACTOR: Final = 1.25
_MIN_SYNCS: Final = 2
"""Learners never start at the same moment, so a shard counts only after this much training."""


class ShardUse(NamedTuple):
    """How far a shard has been read.

    Attributes:
        epochs: passes over it. It is 0 during the first pass over data of unknown length.
        learner_id: the learner that read it last.
    """

    epochs: float
    learner_id: str

    @property
    def most_epochs(self) -> float:
        """An upper bound on the passes."""
        return self.epochs or 1.0


class EpochJudge:
    """Compares the passes over the shards. A shard still counts after its learner has left.

    Args:
        sync_interval: inner steps between two merges of a fragment, H.
    """

    def __init__(self, sync_interval: int) -> None:
        self._min_steps = _MIN_SYNCS * sync_interval
        self._shards: dict[int, ShardUse] = {}

    def observe(self, shard: int, local_step: int, use: ShardUse) -> None:
        """Records a report. A shard's epochs never decrease, even if its loader is reopened."""
        if local_step >= self._min_steps:
            self._shards[shard] = max(use, self._shards.get(shard, use))

    def has_unread_data(self) -> bool:
        """Whether some shard is in its first pass."""
        return any(x.epochs < 1 for x in self._shards.values())

    def uneven_pair(self) -> tuple[ShardUse, ShardUse] | None:
        """Returns a shard that repeats and one that is far behind in its first pass, or None."""
        if not (unread := [x for x in self._shards.values() if x.epochs < 1]):
            return None
        ahead = max(self._shards.values())
        behind = min(unread, key=lambda x: x.most_epochs)
        return (ahead, behind) if ahead.epochs > max(1, _FACTOR * behind.most_epochs) else None
