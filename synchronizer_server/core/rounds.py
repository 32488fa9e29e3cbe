"""A round, which is the work for one global step, and its state transitions.

A round is COLLECTING until it has a quorum, in GRACE while it waits for the other learners, and
PULLING until each pulled learner is accepted or dropped. The shell then computes the outer step
(MERGING). The round waits for its turn (MERGED), is written and replicated (PERSISTING), and is
PUBLISHED. `scheduler` decides when each transition happens.

The transition table is the specification: any pair that it lacks is illegal.
"""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core.effects import RoundSummary
from synchronizer_server.core.events import WAIT_FOR_RELAY, PushOpened, PushStaged
from synchronizer_server.core.records import ContributionRecord, DropRecord
from synchronizer_server.core.weights import Weighed


class RoundState(StrEnum):
    """The state of a round."""

    COLLECTING = "collecting"
    SUSPENDED = "suspended"
    GRACE = "grace"
    PULLING = "pulling"
    MERGING = "merging"
    MERGED = "merged"
    PERSISTING = "persisting"
    PUBLISHED = "published"
    ABANDONED = "abandoned"


class RoundInput(StrEnum):
    """An input that changes a round's state."""

    QUORUM_REACHED = "quorum_reached"
    QUORUM_LOST = "quorum_lost"
    GRACE_OVER = "grace_over"
    TOO_FEW_ACCEPTED = "too_few_accepted"
    FULL = "full"
    MERGED = "merged"
    IN_TURN = "in_turn"
    PERSISTED = "persisted"
    PERSIST_FAILED = "persist_failed"
    EARLIER_COLLECTS = "earlier_collects"
    RESUMED = "resumed"
    ABANDON = "abandon"
    ROLL_BACK = "roll_back"
    SUM_LOST = "sum_lost"


TRANSITIONS: Final[dict[tuple[RoundState, RoundInput], RoundState]] = {
    (RoundState.COLLECTING, RoundInput.QUORUM_REACHED): RoundState.GRACE,
    (RoundState.COLLECTING, RoundInput.EARLIER_COLLECTS): RoundState.SUSPENDED,
    (RoundState.COLLECTING, RoundInput.ABANDON): RoundState.ABANDONED,
    (RoundState.COLLECTING, RoundInput.ROLL_BACK): RoundState.MERGING,
    (RoundState.SUSPENDED, RoundInput.RESUMED): RoundState.COLLECTING,
    (RoundState.SUSPENDED, RoundInput.ABANDON): RoundState.ABANDONED,
    (RoundState.SUSPENDED, RoundInput.ROLL_BACK): RoundState.MERGING,
    (RoundState.GRACE, RoundInput.GRACE_OVER): RoundState.PULLING,
    # A learner or a shard was lost after the quorum was counted.
    (RoundState.GRACE, RoundInput.QUORUM_LOST): RoundState.COLLECTING,
    (RoundState.GRACE, RoundInput.EARLIER_COLLECTS): RoundState.SUSPENDED,
    (RoundState.GRACE, RoundInput.ABANDON): RoundState.ABANDONED,
    (RoundState.GRACE, RoundInput.ROLL_BACK): RoundState.MERGING,
    # Pulled learners declined or failed. This suspends a later round that collects by now.
    (RoundState.PULLING, RoundInput.TOO_FEW_ACCEPTED): RoundState.COLLECTING,
    (RoundState.PULLING, RoundInput.FULL): RoundState.MERGING,
    (RoundState.PULLING, RoundInput.ROLL_BACK): RoundState.MERGING,
    (RoundState.MERGING, RoundInput.MERGED): RoundState.MERGED,
    # A shard died with its part of the sum. No learner knows yet that its push was accepted.
    (RoundState.MERGING, RoundInput.SUM_LOST): RoundState.PULLING,
    (RoundState.MERGED, RoundInput.IN_TURN): RoundState.PERSISTING,
    (RoundState.PERSISTING, RoundInput.PERSISTED): RoundState.PUBLISHED,
    # The merged result is kept, and only the write is repeated.
    (RoundState.PERSISTING, RoundInput.PERSIST_FAILED): RoundState.MERGED,
}

OPEN_STATES: Final = frozenset({RoundState.COLLECTING, RoundState.SUSPENDED, RoundState.GRACE})
"""States in which the learners have not been pulled yet.

At most one round collects at a time. If an earlier round returns to collecting, the later one is
suspended until its turn.
"""


@dataclass(slots=True)
class Pending:
    """A learner that was pulled and whose push is not yet accepted or dropped.

    Attributes:
        incarnation: the incarnation that was pulled.
        asked_at: time of the pull, seconds.
        limit_s: the adaptive time limit, seconds; see `push_deadlines` for what extends it.
        late_at: the push is not dropped before this time.
        header: the push's header, once it has arrived.
        weighed: the push, once a relay has validated it.
        staged_bytes: bytes received.
        was_preparing: True if the learner reported that it was working on the push.
        progressed_at: time of the last progress; None before any.
        staging_since: when it got its staging room.
        held_for: why the leader makes it wait; empty if it does not.
        held_since: when that wait began.
        held_s: duration of its earlier waits, seconds.
        relay_s: the part of ``held_s`` for which it waited for its site's relay.
        is_pulled_again: True if this round has dropped the learner before.
        is_early: True if an earlier round has pulled it, because its link is slow.
        has_arrived: True once an early push is complete.
        staged: the news that an early push is valid, which waits here for its round.
    """

    incarnation: Incarnation
    asked_at: float
    limit_s: float
    late_at: float
    header: PushOpened | None = None
    weighed: Weighed | None = None
    staged_bytes: int = 0
    was_preparing: bool = False
    progressed_at: float | None = None
    staging_since: float = 0.0
    held_for: str = ""
    held_since: float = 0.0
    held_s: float = 0.0
    relay_s: float = 0.0
    is_pulled_again: bool = False
    is_early: bool = False
    has_arrived: bool = False
    staged: PushStaged | None = None

    @property
    def is_receiving(self) -> bool:
        """True while it occupies staging room and the leader waits for its bytes."""
        return self.header is not None and not self.held_for

    def took_s(self, now: float) -> float:
        """Seconds since the pull, excluding any time for which the leader held up the push."""
        return (self.held_since if self.held_for else now) - self.asked_at - self.held_s

    def path_s(self, now: float) -> float:
        """Like `took_s`, but with the waits for a relay, which is a part of its site's path."""
        is_at_relay = self.held_for == WAIT_FOR_RELAY
        return self.took_s(now) + self.relay_s + (now - self.held_since if is_at_relay else 0.0)

    def hold(self, cause: str, now: float) -> None:
        """Stops the push's clock for a cause, or restarts it if the cause is empty."""
        if self.held_for == WAIT_FOR_RELAY:
            self.relay_s += now - self.held_since
        if self.held_for:
            self.held_s += now - self.held_since
            # The learner could not progress during the hold, so its silence starts anew.
            self.progressed_at = self.staging_since = now
        self.held_for = cause
        self.held_since = now


@dataclass(slots=True, kw_only=True)
class Round:
    """One round in flight.

    Attributes:
        global_step: its t, fixed when it opens.
        fragment: its fragment, t mod P.
        opened_at: when it opened, seconds.
        startup: True if it uses the startup grace window, because it is this synchronizer's first
            round or the pace is still unknown.
        state: its state; only `move` changes it.
        collecting: True until the learners are asked.
        quorum_at: when the K-th fresh report came.
        quorum_s: time from the opening to the quorum, seconds.
        grace_s: grace window granted.
        grace_ended_at: when the learners were asked.
        pending: pulled learners whose pushes are undecided.
        accepted: contributions in order of accumulation.
        num_syncs: by accepted learner, the syncs whose work its push holds.
        transfers_s: the time that each of them took from its pull, seconds, unless it was early.
        on_time_s: the longest time of a push that was on time, seconds; see `links`.
        is_overdue: True once a push has outlasted its adaptive limit since the grace window.
        asks_more_at: when an overdue round without a quorum next pulls further learners.
        wants_copies: True if such learners must copy the fragment although the round is pulling.
        num_turns_ended: how often pushes had to give up their staging room.
        dropped: pulled learners that did not contribute, with reasons.
        above_bound: learners refused for their norm since the learners were last asked.
        live: learners live when the grace window ended.
        damping: factor of the merged gradient, set when the round is full. No decision depends on
            it.
        version: result, once merged.
        persisted_as: the summary being persisted, which is later published unchanged.
        retry_at: earliest time for the next attempt to persist, seconds.
        measured_h: inner steps of the median learner since the fragment's previous merge.
        rolled_back: the operator's reason if this round is a rollback, otherwise empty.
    """

    global_step: int
    fragment: int
    opened_at: float
    startup: bool
    state: RoundState = RoundState.COLLECTING
    collecting: bool = field(init=False)
    quorum_at: float | None = None
    quorum_s: float = 0.0
    grace_s: float = 0.0
    grace_ended_at: float = 0.0
    pending: dict[str, Pending] = field(default_factory=dict)
    accepted: dict[str, ContributionRecord] = field(default_factory=dict)
    num_syncs: dict[str, int] = field(default_factory=dict)
    transfers_s: list[float] = field(default_factory=list)
    on_time_s: float = 0.0
    is_overdue: bool = False
    asks_more_at: float = 0.0
    wants_copies: bool = False
    num_turns_ended: int = 0
    dropped: dict[str, Reason] = field(default_factory=dict)
    above_bound: set[str] = field(default_factory=set)
    live: tuple[str, ...] = ()
    damping: float = 1.0
    version: Version | None = None
    persisted_as: RoundSummary | None = None
    retry_at: float = 0.0
    measured_h: float | None = None
    rolled_back: str = ""

    def __post_init__(self) -> None:
        self.collecting = self.state in OPEN_STATES

    def move(self, what: RoundInput) -> None:
        """Applies a transition from the table."""
        key = (self.state, what)
        assert key in TRANSITIONS, f"round {self.global_step}: {what} in {self.state}"
        self.state = TRANSITIONS[key]
        self.is_overdue = self.wants_copies = False
        self.collecting = self.state in OPEN_STATES

    @property
    def grace_until(self) -> float:
        """When the grace window ends at the latest."""
        assert self.quorum_at is not None, "no grace before the quorum"
        return self.quorum_at + self.grace_s

    def drop(self, learner_id: str, reason: Reason) -> Pending:
        """Removes a pulled learner from this round, giving it weight 0."""
        self.dropped[learner_id] = reason
        return self.pending.pop(learner_id)

    def summary(self, step_s: float) -> RoundSummary:
        """Summarizes the round for the record and the metrics, apart from its leased data."""
        return RoundSummary(
            global_step=self.global_step,
            fragment=self.fragment,
            contributions=tuple(self.accepted.values()),
            dropped=tuple(
                DropRecord(learner_id=learner_id, reason=str(reason))
                for learner_id, reason in sorted(self.dropped.items())
                if learner_id not in self.accepted
            ),
            live=self.live,
            step_s=step_s,
            quorum_s=self.quorum_s,
            grace_s=self.grace_s,
            measured_h=self.measured_h,
            rolled_back=self.rolled_back,
        )
