"""How far a script is in a run whose length is its own. The leader's `meetings` explains why."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from decoupled_diloco.values.counts import MAX_COUNT

LAST_MEETING: Final = MAX_COUNT
"""The number of the meeting at a script's end, however many it has had before."""


class Rest(NamedTuple):
    """A learner's wait at a meeting, after ``local_step``. Meeting 0 means that it trains.

    ``owed`` are the fragments with steps that it has yet to push.
    """

    meeting: int = 0
    local_step: int = 0
    owed: tuple[int, ...] = ()


class ScriptPlace(NamedTuple):
    """The content of the message of that name."""

    goals: Mapping[str, int]
    num_met: int
    rest: Rest


class Goals:
    """The passes that the script has asked for. The lock of `LeasedData` guards changes.

    Attributes:
        epochs: the passes that the newest call of ``batches`` makes; 0 if it has no end.
        resumes_loop: whether the script has restored itself, and so leaves out the calls that an
            earlier process has completed.
        num_calls: the calls that have made their passes.
        num_met: the meetings that this process has left behind.
        rest: its present wait.
        met_at: the global step at which the leader has ended that wait; None until then.
        is_due: whether to tell the leader the place, even if no lease is needed.
        is_answered: whether the leader has answered since the goals last changed.
    """

    def __init__(self) -> None:
        self.epochs = 0.0
        self.resumes_loop = False
        self.num_calls = 0
        self.num_met = 0
        self.rest = Rest()
        self.met_at: int | None = None
        self.is_due = False
        self.is_answered = True

    def extend(self, epochs_so_far: float, merged_epochs: float) -> float:
        """Returns a source's goal in epochs, when the newest call first draws from it."""
        if self.resumes_loop and not epochs_so_far:
            # A pass counts as complete even if its last, partial batch was dropped.
            epochs_so_far = (merged_epochs + 0.01) // self.epochs * self.epochs
        self.is_due = True
        self.is_answered = False
        return epochs_so_far + self.epochs
