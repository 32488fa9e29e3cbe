"""Finds learners that train on each other's batches, or on their own again after a restart."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from decoupled_diloco.values.openings import Opening

_MAX_REMEMBERED: Final = 20_000
_FEW_STEPS: Final = 32


@dataclass(slots=True)
class _Holder:
    learner_id: str
    shard: int
    is_reported: bool = False


class BatchJudge:
    """Compares the openings of the learners' processes. It reports each finding once.

    Args:
        sync_interval: H. A restart loses up to so many steps, so it may repeat their batches.
    """

    def __init__(self, sync_interval: int) -> None:
        self._few_steps = max(sync_interval, _FEW_STEPS)
        self._holders: dict[int, _Holder] = {}
        self._firsts: dict[str, Opening] = {}
        self._replays: dict[str, int] = {}

    def twin_of(self, learner_id: str, shard: int, opening: Opening) -> str | None:
        """Returns another learner that began with the same batches.

        A learner that took over a shard is no twin of the one that had it.
        """
        holder = self._holders.get(opening.digest)
        if holder is None:
            self._holders[opening.digest] = _Holder(learner_id, shard)
            _trim(self._holders)
            return None
        if holder.is_reported or holder.learner_id == learner_id or holder.shard == shard:
            return None
        holder.is_reported = True
        return holder.learner_id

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
