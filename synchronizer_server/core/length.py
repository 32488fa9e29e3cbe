"""Decides at which global step a run ends. See docs/training-loop.md#a-runs-length.

A round merges one fragment, so the last round of each fragment must follow the last inner step. A
token budget therefore gets further rounds. A length in global steps keeps its number of rounds, and
its last sync is *put off* instead: the learners first train the steps of those rounds.
"""

from typing import Final

from decoupled_diloco.settings import RunSettings

_MOST_WHILE_WAITING: Final = 0.02


class RunLength:
    """Tracks the trained tokens from round to round, and turns ``total_tokens`` into a last step.

    None of this state is persisted. Each round record holds the token count, so a leader that
    starts from the last round's record can tell that the run is complete.

    Args:
        global_step: the global step of the record at which the term begins.
        num_tokens: the trained tokens in that record.

    Attributes:
        last_step: the last global step; None if the run has no end, or the end is not known yet.
        num_tokens: the trained tokens when the newest round was published.
        paced_step: the global step that training has reached while the last sync is put off, or 0.
    """

    def __init__(self, settings: RunSettings, global_step: int = 0, num_tokens: int = 0) -> None:
        self.last_step = settings.total_global_steps or None
        self.num_tokens = num_tokens
        self.paced_step = 0
        self._total_tokens = settings.total_tokens
        self._global_step = global_step
        self._earliest_end = self._latest_end = 0
        if global_step and 0 < settings.total_tokens <= num_tokens:
            self.last_step = global_step

    def on_published(self, num_tokens: int, num_fragments: int) -> None:
        """Records that a round was published when ``num_tokens`` tokens had been trained."""
        self._note_backlog(num_tokens, num_fragments)
        self._global_step += 1
        self.num_tokens = num_tokens

    def end_at(
        self, global_step: int, num_tokens: int, num_fragments: int, *, has_last_sync: bool
    ) -> int:
        """Sets and returns the last step: this one, or a later one for a last sync or a backlog."""
        self._note_backlog(num_tokens, num_fragments)
        if has_last_sync:
            global_step += max(num_fragments - 1, 1)
            self._latest_end = global_step + num_fragments
        self.last_step = max(global_step, self._earliest_end)
        return self.last_step

    def add_round(self) -> None:
        """Prolongs the last sync of a token budget, but by at most a sync in all."""
        if self.last_step is not None and self.last_step < self._latest_end:
            self.last_step += 1

    def may_wait(self, num_tokens: int) -> bool:
        """Whether a round may still wait for late learners, while others use up the tokens."""
        return not 0 < _MOST_WHILE_WAITING * self._total_tokens <= num_tokens - self.num_tokens

    def _note_backlog(self, num_tokens: int, num_fragments: int) -> None:
        """Delays the end by a sync if over a sync's tokens were trained since the last round.

        That happens in an outage, and before the first round. A round merges only one fragment,
        so an earlier end would discard that work in the others.
        """
        usual = num_fragments * self.num_tokens / max(self._global_step, 1)
        if num_tokens - self.num_tokens > usual:
            self._earliest_end = self._global_step + 1 + num_fragments
