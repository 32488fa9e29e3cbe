"""Effects: the actions that the core requests. The shell executes them **in order**.

The order guarantees that an accepted push is accumulated before its round is merged, and that a
round is persisted before it is published. Every later request sees the whole published round.
"""

from collections.abc import Mapping
from enum import StrEnum

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import DataLease, DataRange, DataTotals
from synchronizer_server.core.events import PushKey
from synchronizer_server.core.records import ContributionRecord, DropRecord


class Outcome(StrEnum):
    """The outcome of a push."""

    ACCEPTED = "accepted"
    DROPPED = "dropped"
    REFUSED = "refused"


class Effect:
    """An action that the core requests."""

    __slots__ = ()


@frequent
class LearnerEffect(Effect):
    """An effect that concerns one incarnation of a learner."""

    learner_id: str
    incarnation: Incarnation


@frequent
class GrantSeed(LearnerEffect):
    """Ask this incarnation to upload the initial weights."""


@frequent
class SendPull(LearnerEffect):
    """Ask a learner for its newest outer gradient of a fragment."""

    global_step: int
    fragment: int


@frequent
class SendSchedule(Effect):
    """Notify every live learner of the fragments to copy at its next inner-step boundary."""

    global_step: int
    due_fragments: tuple[int, ...]


@frequent
class SendDrain(LearnerEffect):
    """Ask a learner to finish its step and leave."""

    reason: str


@frequent
class SendStop(Effect):
    """Notify every learner that the run is complete."""

    global_step: int


@frequent
class Fence(LearnerEffect):
    """Close all open calls of this earlier incarnation with FENCED."""


@frequent
class CloseStream(LearnerEffect):
    """Close the report stream of a learner, which may then reconnect."""

    reason: Reason


@frequent
class GrantData(LearnerEffect):
    """Send a data lease to this incarnation, or None if it cannot have another one yet."""

    lease: DataLease | None


@frequent
class StagePush(Effect):
    """Receive the bytes of this push."""

    key: PushKey


@frequent
class AcceptPush(Effect):
    """Accumulate this staged push, then answer `Outcome.ACCEPTED`.

    Attributes:
        weight: weight of the contribution.
        rebase: True if its base is older than the published copy, under the recipe ``classic``.
            The shell must then add (published_now - published_base) to the vector first.
    """

    key: PushKey
    weight: float
    rebase: bool


@frequent
class AnswerPush(Effect):
    """Answer a push that is not accepted, and discard its staged bytes."""

    key: PushKey
    outcome: Outcome
    reason: Reason
    message: str


@frequent
class MergeRound(Effect):
    """Compute the outer step of a round from the accumulated pushes.

    Attributes:
        global_step: the round.
        roll_back_to: in a rollback, the retained version to publish again with zero residual and
            momentum. Nothing was accumulated in such a round.
    """

    global_step: int
    fragment: int
    roll_back_to: Version | None = None


@frequent
class PersistSeed(Effect):
    """Persist the seed: every fragment, global step 0."""


@frequent
class PublishSeed(Effect):
    """Publish the seed to every watcher."""


@frequent
class RoundSummary:
    """The result of a round, from which its record and its metrics are written.

    Attributes:
        contributions: in order of accumulation.
        dropped: learners that were pulled but did not contribute, with reasons.
        live: learners that were live when the grace window ended.
        step_s: xi_step, seconds.
        quorum_s: time from the round's opening to its K-th fresh report, seconds.
        grace_s: grace window granted, seconds.
        measured_h: inner steps of the median live learner since this fragment's previous merge;
            None if there was none.
        merged_data: ranges of leased data that this round finishes merging into the model.
        data_totals: totals of leased data after this round; None with fixed shards.
        rolled_back: the operator's reason if this round is a rollback, otherwise empty.
    """

    global_step: int
    fragment: int
    contributions: tuple[ContributionRecord, ...]
    dropped: tuple[DropRecord, ...]
    live: tuple[str, ...]
    step_s: float
    quorum_s: float
    grace_s: float
    measured_h: float | None
    merged_data: tuple[DataRange, ...] = ()
    data_totals: DataTotals | None = None
    rolled_back: str = ""


@frequent
class PersistRound(Effect):
    """Persist the record of a merged round."""

    summary: RoundSummary


@frequent
class PublishRound(Effect):
    """Publish a persisted round to every watcher.

    Attributes:
        sync_s: end of the grace window to now, seconds.
    """

    summary: RoundSummary
    sync_s: float


@frequent
class Waiting:
    """One wait.

    Attributes:
        subject: the thing that is waiting, such as ``round 17``.
        reason: stable code for the cause.
        detail: human-readable cause, with names and numbers.
    """

    subject: str
    reason: str
    detail: str


@frequent
class WaitChanged(Waiting, Effect):
    """The reason for a wait changed. An empty reason means that the wait ended."""


@frequent
class LearnerChanged(LearnerEffect):
    """A learner's membership state changed.

    Attributes:
        state: the new state.
        reason: human-readable cause.
    """

    state: str
    reason: str


@frequent
class BeginSnapshot(Effect):
    """Pin the newest record and its fragments, and announce the snapshot to all learners.

    Attributes:
        global_step: the cut, S: the round that was just published.
        awaited: learners whose checkpoints are expected.
    """

    global_step: int
    awaited: tuple[str, ...]


@frequent
class KeepSnapshot(Effect):
    """Write the manifest, which completes the snapshot. No more checkpoints are awaited.

    Attributes:
        global_step: its cut.
        recorded: incarnation of every learner in the snapshot.
        left_out: the reason why each other learner is missing.
    """

    global_step: int
    recorded: Mapping[str, Incarnation]
    left_out: Mapping[str, str]


@frequent
class EndSnapshot(Effect):
    """The snapshot ended. If it failed, delete its partial files.

    Attributes:
        global_step: its cut.
        participants: learners that wrote their checkpoint.
        left_out: the reason why each other learner is missing.
        failure: why it failed; empty on success.
    """

    global_step: int
    participants: tuple[str, ...]
    left_out: Mapping[str, str]
    failure: str


@frequent
class QuarantineChanged(LearnerEffect):
    """A learner entered or left quarantine.

    Attributes:
        reason: human-readable cause; empty when the quarantine ends.
        seconds: duration of the quarantine; 0 if it lasts until the next `LossJudged`.
    """

    reason: str
    seconds: float


@frequent
class CountersCut(LearnerEffect):
    """A learner's implausible counters were clamped. Emitted once per run of such pushes.

    Attributes:
        detail: the claimed and the clamped values.
    """

    detail: str


@frequent
class RollBackFailed(Effect):
    """A rollback that had been accepted could not be carried out."""

    fragment: int
    message: str


@frequent
class AskDonor(LearnerEffect):
    """Ask a learner for its inner state.

    Attributes:
        recipient_id: the recovering learner.
        known_global_steps: per fragment, the global step that the donor must have applied before it
            copies its state.
    """

    recovery_id: str
    recipient_id: str
    known_global_steps: tuple[int, ...]


@frequent
class DropDonor(Effect):
    """Stop reading from this donor of a recovery."""

    recovery_id: str
    learner_id: str
    reason: Reason
    message: str


@frequent
class EndRecovery(Effect):
    """Notify the recipient that this recovery failed."""

    recovery_id: str
    reason: Reason
    message: str


@frequent
class Completed(Effect):
    """The last round is published, or a drain has nothing left to finish."""

    global_step: int
