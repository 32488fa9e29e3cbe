"""Decides when the next automatic snapshot is due, and which periodic snapshots stay.

The run's length may be unknown, so both rules look only at its past. Snapshots are frequent while
the run is young, and the older ones are thinned out, so that a few of them span all of it.
"""

from collections.abc import Iterable
from typing import Final

MOST_KEPT: Final = 8
DISK_SHARE: Final = 0.25
"""The series takes at most this share of the space that would be free without it."""

_LEAST_SYNCS: Final = 5
_SHARE_OF_RUN: Final = 1 / 8
_LONGEST_S: Final = 3600.0
_TIME_SHARE: Final = 0.02
_FREE_S: Final = 5.0
"""Snapshots may take this long beyond `_TIME_SHARE`, so that a short run has a series too."""


class SnapshotSchedule:
    """Spaces the automatic snapshots of one term. Times are monotonic seconds.

    The cost of a snapshot is all the time for which it was pending. That is an upper bound, because
    a learner stands still only while it copies its state.

    Args:
        global_step: the cut of the newest snapshot, or 0.
        now: when the term began.
    """

    def __init__(self, global_step: int, now: float) -> None:
        self._global_step = global_step
        self._begun_at = now
        self._affordable_at = now - _FREE_S / _TIME_SHARE

    def is_due(self, global_step: int, num_fragments: int, now: float) -> bool:
        """Whether a run at this global step should begin a snapshot."""
        num_rounds = global_step - self._global_step
        enough_rounds = max(_LEAST_SYNCS * num_fragments, _SHARE_OF_RUN * self._global_step)
        is_old = num_rounds > 0 and now >= self._begun_at + _LONGEST_S
        return (num_rounds >= enough_rounds or is_old) and now >= self._affordable_at

    def on_begun(self, global_step: int, now: float) -> None:
        """Records that a snapshot has begun, or was skipped."""
        self._global_step = global_step
        self._begun_at = now

    def on_ended(self, now: float) -> None:
        """Records that the snapshot is complete or has failed."""
        self._affordable_at += (now - self._begun_at) / _TIME_SHARE


def thinned(global_steps: Iterable[int], count: int) -> list[int]:
    """Returns ``count`` of these cuts, among them the newest, with gaps that grow with age."""
    kept = [0, *sorted(set(global_steps))]  # The run's start borders the first gap.
    while len(kept) > count + 1:
        # For each cut but the newest: the gap that its removal leaves, relative to its age.
        gaps = {
            own: (later - earlier) / (kept[-1] - own)
            for earlier, own, later in zip(kept, kept[1:], kept[2:], strict=False)
        }
        kept.remove(min(gaps, key=gaps.__getitem__))
    return kept[1:]
