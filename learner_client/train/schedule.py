"""The inner learning rate as a function of the global step."""

from __future__ import annotations

import math
from dataclasses import replace

from decoupled_diloco.settings import RunSettings
from learner_client.train.settings import TrainSettings


def learning_rate_at(global_step: float, settings: TrainSettings) -> float:
    """Returns the learning rate: linear warm-up, then cosine decay to a share of the peak.

    The clock is the latest known global step, interpolated by local steps. Learners therefore stay
    in phase, and one that joins late does not warm up again.

    Args:
        global_step: the estimate, at least 0; the schedule stays at its end beyond
            ``total_global_steps``.
        settings: ``learning_rate``, ``warmup_steps``, ``total_global_steps``,
            ``min_learning_rate_ratio``.
    """
    if global_step < settings.warmup_steps:
        return settings.learning_rate * (global_step + 1.0) / (settings.warmup_steps + 1.0)
    decay_steps = settings.total_global_steps - settings.warmup_steps
    progress = min((global_step - settings.warmup_steps) / decay_steps, 1.0)
    cosine = 0.5 * (1.0 + math.cos(math.pi * progress))
    floor = settings.min_learning_rate_ratio
    return settings.learning_rate * (floor + (1.0 - floor) * cosine)


class RunSchedule:
    """`learning_rate_at` for a position in a run, or in a branch with a schedule of its own.

    Args:
        settings: the trainer's, whose length counts the parent's steps.
        run: the run's.
        branch_step: the global step at which it branched from its parent, or 0.
    """

    def __init__(self, settings: TrainSettings, run: RunSettings, branch_step: int = 0) -> None:
        self._first = branch_step if run.branch_schedule == "own" else 0
        self._settings = settings
        # A length that does not reach beyond the parent's steps can only be the branch's own.
        if self._first and (length := settings.total_global_steps - self._first) > 0:
            warmup = settings.warmup_steps if settings.warmup_steps <= length / 2 else length // 10
            self._settings = replace(settings, total_global_steps=length, warmup_steps=warmup)

    def rate_at(self, global_step: float, progress: float | None) -> float:
        """Returns the rate. The learner's ``progress`` is given in a run with ``total_tokens``."""
        if progress is None:
            return learning_rate_at(max(global_step - self._first, 0), self._settings)
        return learning_rate_at(progress * self._settings.total_global_steps, self._settings)
