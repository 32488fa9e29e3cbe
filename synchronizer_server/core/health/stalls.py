"""Finds learners whose heartbeats continue although their training steps have stopped."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

_USUAL_STEPS: Final = 10.0
_LONGEST_PAUSES: Final = 2.0
_START_FACTOR: Final = 15.0
"""The first steps may compile the model and fill the data loader, so they get more time."""


@dataclass(slots=True)
class _Progress:
    stepped_at: float
    longest_pause_s: float = 0.0
    has_stepped: bool = False
    is_stalled: bool = False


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
        progress.stepped_at, progress.has_stepped, progress.is_stalled = now, True, False

    def on_heartbeat(
        self, learner_id: str, step_s: float | None, now: float, idle_s: float = math.inf
    ) -> bool:
        """Judges a learner's current pause. Returns True if a stall begins.

        Args:
            learner_id: the learner.
            step_s: the usual duration of its steps; None until it has reported two.
            now: the time of the heartbeat.
            idle_s: the learner's own measure of its pause, which leaves out evaluations and
                intended pauses. A learner before release 0.3.0 sends none.
        """
        progress = self._learners.setdefault(learner_id, _Progress(now))
        if progress.is_stalled or not self._stall_after_s:
            return False
        if step_s is None:
            limit_s = _START_FACTOR * self._stall_after_s
        else:
            usual_s = max(_USUAL_STEPS * step_s, _LONGEST_PAUSES * progress.longest_pause_s)
            limit_s = max(usual_s, self._stall_after_s)
        progress.is_stalled = min(now - progress.stepped_at, idle_s) >= limit_s
        return progress.is_stalled

    def stalled_s(self, learner_id: str, now: float) -> float:
        """The time since a stalled learner's last step; 0 for any other learner."""
        progress = self._learners.get(learner_id)
        return now - progress.stepped_at if progress is not None and progress.is_stalled else 0.0

    def forget(self, learner_id: str) -> None:
        """Drops a learner whose report stream has ended."""
        self._learners.pop(learner_id, None)
