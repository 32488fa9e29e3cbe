"""Events: the inputs that the shell passes to `SynchronizerCore.handle`.

Events from a learner name its incarnation, so that messages from earlier incarnations are fenced.
"""

from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.data_sources import UNNAMED
from decoupled_diloco.values.frequent import frequent
from decoupled_diloco.values.packed_places import PackedPlaces
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.data.records import DataRange, LeaseWish, SourceClaims

WAIT_FOR_ROOM: Final = "staging room"
WAIT_FOR_VALIDATION: Final = "validation"
WAIT_FOR_RELAY: Final = "relay"
WAIT_FOR_ROUND: Final = "its round"


class PushKey(NamedTuple):
    """Identifies a push. A repeated push with the same key gets the first answer.

    Attributes:
        global_step: the round that pulled it; 0 for the seed.
    """

    learner_id: str
    incarnation: Incarnation
    global_step: int
    fragment: int


class Event:
    """An input of the core."""

    __slots__ = ()


@frequent
class LearnerEvent(Event):
    """An event of one incarnation of a learner."""

    learner_id: str
    incarnation: Incarnation


@frequent
class LayoutFixed(Event):
    """The first learner has supplied the model, which ``strategy`` cuts into P fragments."""

    num_fragments: int
    strategy: str


@frequent
class LearnerJoined(LearnerEvent):
    """A learner was granted an incarnation, which fences all its earlier ones.

    Attributes:
        shard: its index, which is also its data shard.
        records_parts: True if it writes a checkpoint for each snapshot.
        rests_at_budget: True if it can hold a last sync once the run's budget is spent.
        previous: the same process's previous incarnation, if any.
        protocol: the protocol version negotiated with it.
        site: the datacenter that it states to be in; empty if it states none.
        sources: by source, the data leases that it held in its previous incarnation.
    """

    shard: int
    records_parts: bool = True
    rests_at_budget: bool = False
    protocol: int = 0
    site: str = ""
    previous: Incarnation | None = None
    sources: tuple[SourceClaims, ...] = ()


@frequent
class StreamOpened(LearnerEvent):
    """A learner's report stream opened, so the learner can be pulled."""


@frequent
class StreamClosed(LearnerEvent):
    """A learner's report stream broke. The learner is excluded until it reconnects."""


@frequent
class LearnerLeft(LearnerEvent):
    """A learner left the run cleanly."""

    reason: str


@frequent
class LearnerDrained(Event):
    """An operator asks a learner to leave."""

    learner_id: str
    reason: str


@frequent
class Heard(LearnerEvent):
    """A heartbeat arrived from a learner. It proves liveness, not training progress."""


@frequent
class StepReported(LearnerEvent):
    """A learner reported its progress after an inner step.

    Attributes:
        local_step: its current local step.
        num_steps: inner steps since its previous report.
        num_tokens: tokens trained in them.
        known_global_steps: global step of the version it has applied, by fragment.
        loss: training loss in nats per token, if reported.
        data_lease_id: data lease in use of the unnamed source; 0 without one.
        data_position: first untrained position in that lease.
        data_places: the same for the named sources, if it has any.
        step_s: mean duration of the steps by the learner's clock, seconds; 0 if it is unknown.
    """

    local_step: int
    num_steps: int
    num_tokens: int
    known_global_steps: tuple[int, ...] = ()
    loss: float | None = None
    data_lease_id: int = 0
    data_position: int = 0
    data_places: PackedPlaces | None = None
    step_s: float = 0.0


@frequent
class LossJudged(Event):
    """A learner with an unusually high loss is judged to harm its peers, or begins its trial.

    Attributes:
        divergence: human-readable evidence; empty when the trial begins.
    """

    learner_id: str
    divergence: str


@frequent
class DataRequested(LearnerEvent):
    """A learner requested data leases. Requests with the same id get the same leases.

    Attributes:
        wishes: the leases that it asks for. Each gets one `GrantData`.
    """

    request_id: str
    wishes: tuple[LeaseWish, ...]


@frequent
class DataReturned(LearnerEvent):
    """A learner returned the untrained rest of its leases in sources that it no longer reads."""

    sources: tuple[SourceClaims, ...]


@frequent
class DataFailed(LearnerEvent):
    """A learner's script raised on these samples, after its process ran ``num_steps`` steps."""

    ranges: tuple[DataRange, ...]
    num_steps: int
    source: str = UNNAMED


@frequent
class LearnerRested(LearnerEvent):
    """A learner takes no step after ``local_step``. With ``owed`` None, it trains again.

    Attributes:
        owed: the fragments with steps that it has yet to push.
    """

    local_step: int
    owed: tuple[int, ...] | None


@frequent
class PullDeclined(LearnerEvent):
    """A learner cannot answer a pull now. It has weight 0 in that round."""

    global_step: int
    reason: Reason


@frequent
class PushPreparing(Event):
    """A pulled learner reports that it is working on its push.

    The header may be outstanding because the learner still encodes, or because the header is queued
    behind the bytes of an earlier push.
    """

    key: PushKey


@frequent
class PushOpened(Event):
    """The header of a push arrived. No bytes are staged until the core allows it.

    Attributes:
        term: term of the round that it answers.
        base: published copy against which it was computed.
        local_step: local step at which the parameters were copied.
        num_tokens: tokens since the learner's counters of this fragment were reset.
        num_steps: inner steps since then.
        has_feedback: whether it includes the previous push's residual; recorded on the tape.
        num_missed: the fragment's rounds that the oldest of its steps has missed.
    """

    key: PushKey
    term: int
    base: Version
    local_step: int
    num_tokens: int
    num_steps: int
    has_feedback: bool = False
    num_missed: int = 0


@frequent
class PushProgressed(Event):
    """More bytes of a push are staged."""

    key: PushKey
    staged_bytes: int


@frequent
class PushHeld(Event):
    """The leader started or stopped holding up a push. The wait does not count as lateness.

    Attributes:
        cause: such as `WAIT_FOR_ROOM`; empty when the wait ends.
    """

    key: PushKey
    cause: str


@frequent
class PushStaged(Event):
    """A push is complete and has passed the digest, size and finiteness checks.

    Attributes:
        norm: L2 norm of the outer gradient; the core checks it against the bound.
    """

    key: PushKey
    norm: float = 0.0


@frequent
class PushRelayed(Event):
    """A push is staged at a relay. The core fixes its weight now, and accepts it at `SumStaged`."""

    key: PushKey
    norm: float


@frequent
class SumStaged(Event):
    """A relay's sum of these weighed pushes is complete and valid. All or none are accepted."""

    keys: tuple[PushKey, ...]


@frequent
class PushFailed(Event):
    """A push failed validation, or its stream broke permanently.

    Attributes:
        refused: True if the content is invalid; False if it did not arrive.
    """

    key: PushKey
    reason: Reason
    message: str
    refused: bool


@frequent
class SeedProgressed(Event):
    """More bytes of a fragment's initial weights are staged."""

    key: PushKey
    staged_bytes: int


@frequent
class SeedStaged(Event):
    """The initial weights of a fragment are complete and valid."""

    key: PushKey


@frequent
class SeedPersisted(Event):
    """All fragments of the seed are persisted, with these versions."""

    versions: tuple[Version, ...]


@frequent
class SumLost(Event):
    """A shard with part of a round's sum was lost before any acceptance reached a learner."""

    global_step: int


@frequent
class ShardsChanged(Event):
    """The shards became available or unavailable. No round pulls while they are unavailable.

    Attributes:
        problem: human-readable cause; empty if they serve.
    """

    problem: str


@frequent
class RoundMerged(Event):
    """The outer step of a round is computed; its result has this version."""

    global_step: int
    version: Version


@frequent
class RoundPersisted(Event):
    """The record of a round is persisted, as the durability setting requires."""

    global_step: int


@frequent
class PersistFailed(Event):
    """The record of a round (0: the seed) could not be persisted, and is retried after a delay."""

    global_step: int
    retry_after_s: float


@frequent
class RoundHeld(Event):
    """The record of a round is persisted, but the commit barrier holds it back.

    Attributes:
        reason: ``replica`` or ``lease``; empty when the hold ends.
        detail: human-readable cause.
    """

    reason: str
    detail: str


@frequent
class QuorumSet(Event):
    """An operator set the minimum quorum."""

    quorum: int


@frequent
class RollBack(Event):
    """An operator rolls a fragment back. Check `SynchronizerCore.roll_back_refusal` first.

    Attributes:
        reason: the operator's reason.
    """

    fragment: int
    reason: str


@frequent
class SeedForbidden(Event):
    """A joining learner holds merged versions of this run, so it must not be seeded again."""

    learner_id: str


@frequent
class DrainStarted(Event):
    """The synchronizer is stopping. Rounds in flight finish, and no new round opens."""


@frequent
class RecoveryAsked(LearnerEvent):
    """A learner asks for the inner state of a peer.

    Attributes:
        known_global_steps: global step of the version that it has, by fragment.
        site: its site, if a relay can carry the state of a donor there.
    """

    recovery_id: str
    known_global_steps: tuple[int, ...]
    site: str = ""


@frequent
class DonationProgressed(Event):
    """More of a donor's inner state arrived, or the donor reported that it is copying.

    Attributes:
        learner_id: the donor.
        is_blocked: True if the transfer is waiting for the recipient to read.
        is_whole: True if the donor has sent everything.
        is_copying: True if the donor has nothing to send yet.
    """

    recovery_id: str
    learner_id: str
    is_blocked: bool = False
    is_whole: bool = False
    is_copying: bool = False


@frequent
class DonationFailed(Event):
    """A donor declined, disconnected or sent invalid data."""

    recovery_id: str
    learner_id: str
    reason: Reason
    message: str


@frequent
class SnapshotWanted(Event):
    """An operator asked for a snapshot: the next round that is committed becomes its cut."""


@frequent
class SnapshotRecorded(LearnerEvent):
    """A learner wrote its checkpoint for a snapshot, or ``missing`` explains why not."""

    global_step: int
    missing: str = ""


@frequent
class SnapshotProgressed(LearnerEvent):
    """A learner has copied or written more of its checkpoint for the pending snapshot.

    Attributes:
        progress: the learner's own count, which changes with every advance.
    """

    progress: int


@frequent
class SnapshotEnded(Event):
    """The manifest of a snapshot is durable, or ``failure`` says what could not be written."""

    global_step: int
    failure: str = ""


@frequent
class RecoveryEnded(Event):
    """The recipient received everything or disconnected."""

    recovery_id: str


@frequent
class Tick(Event):
    """Time passed; sent at `SynchronizerCore.wake_at`."""
