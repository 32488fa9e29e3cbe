"""Lets a trainer's callback read the run's state, and store its step count with the data shard."""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import Any, Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.endings import RunProgress
from learner_client.core.origin import Origin
from learner_client.core.trainer_count import Count
from learner_client.services.ending import Ending, finish_rounds
from learner_client.services.script import Script
from learner_client.session import Session
from learner_client.state.grants import View

STAGE_ADVICE: Final = (
    "to say which of several trainers or jobs this is, give its callback stage=0, 1 and so on"
)


@dataclass(eq=False)
class TrainerRecord:
    """The part of a ``Learner`` or ``Island`` that serves `LearnerCallback`.

    The count is stored with the data position, in checkpoints and at the leader. ``_call`` runs a
    function on the session, and returns its JSON result on every rank.
    """

    _script: Script
    _view: Callable[[], View]
    _call: Callable[[str, Callable[[Session], Any]], Any]
    ending: Ending

    def __post_init__(self) -> None:
        self.options = self._script.options
        self.is_root = not self._script.rank

    @property
    def progress(self) -> RunProgress:
        """The run's progress. In a branch, it includes the parent's."""
        return self._view().progress

    @property
    def origin(self) -> Origin:
        """The run's identity and history. It is empty in local mode, and except on rank 0."""
        session = self._script.session
        return Origin() if session is None else session.grant.origin

    def declare_trainer(self) -> None:
        """Lets a restored run prefer its own optimizer state to the trainer's. Call it first."""
        if self._script.session is not None:
            self._script.session.states.has_trainer = True

    def is_run_restored(self) -> bool:
        """Whether the run has gone back to a snapshot, or begun at one. All ranks call it."""
        return bool(self._call("count", lambda x: x.grant.origin.restored_snapshot))

    def read(self) -> Count | None:
        """Returns the count of the last trainer on this data shard. All ranks call it."""
        count = Count.read(self._call("count", lambda _: self._script.position.trainer))
        return count and count.after(self._view().local_step - count.local_step)

    def decide(self, on_root: Callable[[], Count]) -> Count:
        """Calls a function on rank 0, and returns its count on every rank. All ranks call it."""
        return Count(**self._call("count", lambda _: asdict(on_root())))

    def write(self, count: Count) -> None:
        """Sets the count that the next inner step records."""
        self._script.position.trainer = asdict(count) if self.is_root else {}

    def report_steps_left(self, num_steps: int | None) -> None:
        """Sets the steps until the trainer's limit, which the next inner step reports."""
        self._script.probe.steps_left = num_steps

    def wait_at_budget(self) -> None:
        """See `Session.wait_at_budget`. An island's other ranks wait in their next collective."""
        session = self._script.session
        if session is not None and session.progress.total_tokens:
            with self._script.watchdog.paused():
                session.wait_at_budget()

    def finish_rounds(self) -> None:
        """See `ending.finish_rounds`. All ranks call it, after the trainer's last step."""
        if not self.options.is_local:
            with self._script.watchdog.paused():
                self._call("finish_rounds", finish_rounds)

    def warn(self, reason: Reason, message: str) -> None:
        """Raises a warning in the run. Only the call on rank 0 has an effect."""
        if self.is_root:
            self._script.warn(reason, message)
