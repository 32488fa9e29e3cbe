"""Finds learners whose heartbeats continue although their training steps have stopped."""

import math
from dataclasses import dataclass
from typing import Final

_USUAL_STEPS: Final = 10.0
_LONGEST_PAUSES: Final = 2.0
_START_FACTOR: Final = 15.0
"""The first steps may compile the model and fill the data loader, so they get more time."""

_MANY_SYNCS: Final = 10
_STALL_LIMITS: Final = 2.0
"""A learner that hangs is found to be stalled first, although its own measure of a pause lags."""


@dataclass(slots=True)
class _Progress:
    stepped_at: float
    longest_pause_s: float = 0.0
    has_stepped: bool = False
    is_stalled: bool = False
    excused_at: float = -math.inf
    is_overdue: bool = False


class StallDetector:
    """Times each connected learner's pause since its last step. All times are in seconds.

    A pause is judged only when a heartbeat arrives, so a dead process or a broken link is never a
    stall. A pause that ended, such as a slow save, raises that learner's limit to twice its
    length.

    Args:
        stall_after_s: the shortest pause that is a stall; with 0, none is.
    """

    def __init__(self, stall_after_s: float) -> None:
        self._stall_after_s = stall_after_s
        self._learners: dict[str, _Progress] = {}

    def on_step(self, learner_id: str, now: float) -> None:
        """Records a step, which ends a stall."""
        progress = self._learners.setdefault(learner_id, _Progress(now))
        if progress.has_stepped:
            progress.longest_pause_s = max(progress.longest_pause_s, now - progress.stepped_at)
        progress.stepped_at = now
        progress.has_stepped = True
        progress.is_stalled = progress.is_overdue = False

    def on_heartbeat(
        self, learner_id: str, step_s: float | None, now: float, idle_s: float = math.inf
    ) -> bool:
        """Judges a learner's current pause. Returns True if a stall begins.

        Args:
            learner_id: the learner.
            step_s: the usual duration of its steps; None until it has reported two.
            now: the time of the heartbeat.
            idle_s: the learner's own measure of its pause, which leaves out evaluations and
                intended pauses. Without it, the time since its last step decides.
        """
        progress = self._learners.setdefault(learner_id, _Progress(now))
        if progress.is_stalled or not self._stall_after_s:
            return False
        limit_s = self._limit_s(progress, step_s)
        progress.is_stalled = min(now - progress.stepped_at, idle_s) >= limit_s
        return progress.is_stalled

    def excuse(self, learner_id: str, now: float) -> None:
        """Records that a learner's pause has been intended until now."""
        self._learners.setdefault(learner_id, _Progress(now)).excused_at = now

    def judge_busy_pause(
        self, learner_id: str, step_s: float | None, now: float, sync_interval: int
    ) -> float | None:
        """Returns a pause's length, once, if it is no stall but has lasted for many syncs.

        Such a learner runs forward passes. It may evaluate, or its loop may skip every step. Syncs
        are counted in its own steps, because no round is published while the quorum needs it.
        """
        progress = self._learners.setdefault(learner_id, _Progress(now))
        if progress.is_stalled or progress.is_overdue or not self._stall_after_s:
            return None
        stall_s = self._limit_s(progress, step_s)
        limit_s = max(_MANY_SYNCS * sync_interval * (step_s or 0.0), _STALL_LIMITS * stall_s)
        progress.is_overdue = now - max(progress.stepped_at, progress.excused_at) >= limit_s
        return now - progress.stepped_at if progress.is_overdue else None

    def stalled_s(self, learner_id: str, now: float) -> float:
        """The time since a stalled learner's last step; 0 for any other learner."""
        progress = self._learners.get(learner_id)
        return now - progress.stepped_at if progress is not None and progress.is_stalled else 0.0

    def forget(self, learner_id: str) -> None:
        """Drops a learner whose report stream has ended."""
        self._learners.pop(learner_id, None)

    def _limit_s(self, progress: _Progress, step_s: float | None) -> float:
        if step_s is None:
            return _START_FACTOR * self._stall_after_s
        usual_s = max(_USUAL_STEPS * step_s, _LONGEST_PAUSES * progress.longest_pause_s)
        return max(usual_s, self._stall_after_s)
