"""Finds learners that repeat data: each other's batches, their own, or a used-up data shard."""

from typing import Any, Final, NamedTuple

from decoupled_diloco.values.fingerprints import Opening

_MAX_REMEMBERED: Final = 20_000
_FEW_STEPS: Final = 32

_FACTOR: Final = 1.25
_MIN_SYNCS: Final = 2
"""Learners never start at the same moment, so a shard counts only after this much training."""

# Finds fixed data shards that are used up unevenly: one repeats while another has unread data.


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


class BatchJudge:
    """Compares the openings of the learners' processes.

    Args:
        sync_interval: H. A restart loses up to so many steps, so it may repeat their batches.
    """

    def __init__(self, sync_interval: int) -> None:
        self._few_steps = max(sync_interval, _FEW_STEPS)
        self._holders: dict[int, tuple[str, int]] = {}
        self._firsts: dict[str, Opening] = {}
        self._replays: dict[str, int] = {}

    def twin_of(self, learner_id: str, shard: int, opening: Opening) -> str | None:
        """Returns another learner that began with the same batches.

        A learner that took over a shard is no twin of the one that had it.
        """
        first_id, first_shard = self._holders.setdefault(opening.digest, (learner_id, shard))
        _trim(self._holders)
        return first_id if first_id != learner_id and first_shard != shard else None

    def replayed_steps(self, learner_id: str, opening: Opening, first: Opening | None) -> int:
        """Returns how many steps a process repeats, if it began at the start of the data again.

        Only the start counts, because two processes that resume from one checkpoint rightly begin
        alike. Data that has come round before, as over several epochs, may begin again too.

        Args:
            learner_id: the learner.
            opening: that of its current process.
            first: that of its first process, if its checkpoint has it.
        """
        known = (x for x in (self._firsts.get(learner_id), first, opening) if x is not None)
        first = self._firsts[learner_id] = min(known, key=lambda x: (x.local_step, not x.recurs))
        _trim(self._firsts)
        num_steps = opening.local_step - first.local_step
        if (
            opening.digest != first.digest
            or first.recurs
            or not first.local_step <= self._few_steps < num_steps
            or self._replays.get(learner_id) == opening.local_step
        ):
            return 0
        self._replays[learner_id] = opening.local_step
        _trim(self._replays)
        return num_steps


def _trim(items: dict[Any, Any]) -> None:
    if len(items) > _MAX_REMEMBERED:
        del items[next(iter(items))]
