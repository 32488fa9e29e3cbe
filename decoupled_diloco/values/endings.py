"""How far a run is from its end, for the leader, the learners and the launchers alike."""

from typing import Final, NamedTuple

SCRIPT_ENDED: Final = "done"
"""The reason with which a learner leaves if its script ended by itself."""

TRAINED_VARIABLE: Final = "_DILOCO_TRAINED"
"""Names a file that ``diloco run`` creates for its evaluator once the scripts have all ended.
The leader of a run without a length cannot know that no further learner will come."""

LOOP_ADVICE: Final = "iterate over learner.batches(loader), or loop until learner.finished"

OWN_SCHEDULE_ADVICE: Final = (
    "for a fine-tuning whose schedule begins with the branch, set branch_schedule = own"
)

_ENOUGH_PERCENT: Final = 90


class RunProgress(NamedTuple):
    """A position in a run, whose length is given in global steps, tokens, passes or not at all.

    Attributes:
        global_step: the position.
        last_step: the run's last global step, or 0 if it has none. A run with ``total_tokens``
            has none until that step is committed.
        num_tokens: the tokens that all learners had trained at this position.
        total_tokens: the run's setting.
        branch_step: the global step at which the run branched from its parent, or 0.
        branch_tokens: the tokens at that step.
        num_samples: the samples that all learners have trained, if the script sets the length.
        total_samples: the samples in the passes that the script has asked for so far, or 0.
        own_samples: the part of ``num_samples`` from the data that this learner has too.
        has_own_schedule: whether the leader has found that this branch has new data, so that its
            schedule begins at the branch.
        paced_step: the global step that training has reached while the run's last rounds are put
            off, or 0.
    """

    global_step: int = 0
    last_step: int = 0
    num_tokens: int = 0
    total_tokens: int = 0
    branch_step: int = 0
    branch_tokens: int = 0
    num_samples: int = 0
    total_samples: int = 0
    own_samples: int = 0
    has_own_schedule: bool = False
    paced_step: int = 0

    def since_branch(self) -> RunProgress:
        """Returns the position and the length without the parent's part."""
        return RunProgress(
            max(self.global_step - self.branch_step, 0),
            self.last_step and max(self.last_step - self.branch_step, 1),
            max(self.num_tokens - self.branch_tokens, 0),
            self.total_tokens and max(self.total_tokens - self.branch_tokens, 1),
            num_samples=self.num_samples,
            total_samples=self.total_samples,
        )

    @property
    def has_end(self) -> bool:
        """Whether the run's length is known."""
        return bool(self.total_tokens or self.last_step or self.total_samples)

    @property
    def is_complete(self) -> bool:
        """Whether this is the end of the run."""
        return 0 < self.last_step <= self.global_step

    @property
    def is_spent(self) -> bool:
        """Whether the run has trained its tokens or global steps, so that its last sync is due."""
        return 0 < self.total_tokens <= self.num_tokens or 0 < self.last_step <= self.paced_step

    @property
    def share(self) -> float:
        """From 0 to 1, which only the end reaches. It stays 0 in a run without an end."""
        done, total = self._fraction()
        return done / total if total else 0.0

    @property
    def is_early(self) -> bool:
        """Whether this lies long before the end. It never does in a run without one."""
        done, total = self._fraction()
        return 100 * done < _ENOUGH_PERCENT * total

    def step_of(self, num_steps: int) -> int:
        """Returns the step of a schedule whose ``num_steps`` span a run with an end."""
        done, total = self._fraction()
        return int(num_steps * done // total)

    def describe_early_end(self, who: str) -> str:
        """Returns the cause and the remedy."""
        where = f"at global step {self.global_step} of {self.last_step}"
        if self.total_tokens:
            where = f"after {self.num_tokens:,} of {self.total_tokens:,} tokens"
        return f"{who} ended {where}; to train to the end, {LOOP_ADVICE}"

    def _fraction(self) -> tuple[int, int]:
        if self.is_complete:
            return 1, 1
        if self.total_tokens:
            # A loop that waits for 1 must not leave while the last rounds still need it.
            return min(self.num_tokens, self.total_tokens - 1), self.total_tokens
        if self.total_samples:
            return min(self.num_samples, self.total_samples), self.total_samples
        return self.global_step, self.last_step
