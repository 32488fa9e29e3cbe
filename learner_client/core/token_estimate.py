"""Estimates the run's tokens while no update tells them.

Only updates bring the fleet's count. Without an estimate, a learner that is cut off would train on
at the rate of its last update, however far past the run's token budget.
"""

from decoupled_diloco.values.endings import RunProgress


class TokenEstimate:
    """Assumes that the fleet goes on training as many tokens per token of this learner as before.

    It leaves out the first sync without an update. Learners that get their updates therefore all
    have the same progress, and the next update seldom sets the estimate back.
    """

    def __init__(self) -> None:
        self._first_tokens: int | None = None
        self._known = RunProgress()
        self._own_tokens = 0
        self._fleet_per_own = 1.0
        self._num_silent_steps = 0
        self._unknown_tokens = 0.0

    def on_step(self, progress: RunProgress, num_tokens: int, sync_interval: int) -> None:
        """Counts a step of ``num_tokens``, after which the updates have shown this ``progress``."""
        if self._first_tokens is None:
            self._first_tokens = progress.num_tokens
        self._own_tokens += num_tokens
        if progress != self._known:
            self._known = progress
            fleet_tokens = progress.num_tokens - self._first_tokens
            self._fleet_per_own = max(fleet_tokens / max(self._own_tokens, 1), 1.0)
            self._num_silent_steps = 0
            self._unknown_tokens = 0.0
        self._num_silent_steps += 1
        if progress.total_tokens and self._num_silent_steps > sync_interval:
            self._unknown_tokens += self._fleet_per_own * num_tokens

    def added_to(self, progress: RunProgress) -> RunProgress:
        """Returns the progress with the estimated tokens. It never makes a run complete."""
        if not self._unknown_tokens or progress != self._known:
            return progress
        return progress._replace(num_tokens=progress.num_tokens + int(self._unknown_tokens))
