"""Leader election as a pure state machine, including forced promotion.

Every synchronizer with peers runs one `LeaseCore`. Its driver calls `tick` when `wake_at` is due,
carries out the effects, and feeds their answers back. It passes in only claims with a verified
signature.

    FOLLOWING --lease granted--> LEADING --another holder, or a higher term--> FOLLOWING
    FOLLOWING --forced promotion persisted--> LEADING, without the lease until it is granted

A follower polls the lease store. Once the lease is free, it may lead only if its store has every
published round. There are three ways to establish that:

1. The lease store lists it as in sync, and the process `trusts` that list: it has seen a live
   term there, and the lease store has not restarted since. This is the ordinary failover, which
   needs no peer.
2. Otherwise it surveys its peers. Every one of them must answer, and none may lead or have more
   published rounds. It then replaces the list by its own store. This is how a hub starts.
3. An operator forces a promotion, and so accepts the loss of whatever its store lacks. The process
   leads without the lease, and deposes any leader of a lower term once the lease store answers. The
   promotion ends when the lease is granted, and a claim of a higher term voids it.

A leader renews its lease at every poll. It steps down when it learns of a higher term, but not when
the lease store is silent; `core.replication` decides whether it may publish meanwhile.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

TERM_GAP: Final = 1_000_000
"""The distance between a forced term and the highest term known here.

A partitioned hub keeps running and uses one term per restart or failover. Even at one term per
second it would need eleven days to close this gap. Terms up to 2^50 leave room for 10^9 forced
promotions. The gap also identifies them: no other term is this far above the lease store's.
"""

SPREAD: Final = 1_000
"""Range of the random offset added to a forced term.

Two promotions forced in separate partitions get the same term once in this many cases. Both leaders
then step down when they meet.
"""

PROMOTE_COMMAND: Final = "diloco promote --lost-hub"

NO_RECORD: Final = (0, 0)
"""The position of an empty store."""

_UNKNOWN_STORE: Final = (
    "this store is empty, and Redis lists only other stores for this run_id; if this is a new run, "
    "choose another run_id"
)
_FOREIGN_LEASE: Final = (
    "a synchronizer with another key holds the leader lease of this run_id in Redis; if that is "
    "another run, choose another run_id, and otherwise give all synchronizers the same key file"
)
_NO_KNOWN_STORE: Final = (
    "Redis knows this run_id from other stores, and those of all synchronizers are empty; choose "
    "another run_id for a new run, or start with the stores of that run"
)
_TIMEOUTS_TO_REFUSAL: Final = 3
"""By then, a dead leader's lease has expired and a live standby has acquired it."""

_POLLS_PER_TIMEOUT: Final = 4
_POLLS_DURING_OFFER: Final = 16
_JUST_AFTER_S: Final = 0.02


# -- inputs ----------------------------------------------------------------------------------------


class Role(StrEnum):
    """The role of a synchronizer process."""

    FOLLOWING = "following"
    LEADING = "leading"


class Standing(StrEnum):
    """What a follower reports of its store, besides its position."""

    LOADING = "loading"
    """The position is not known yet, and may turn out to be any."""
    FOLLOWING = "following"
    """It holds rounds."""
    EMPTY = "empty"
    """It holds none."""
    UNKNOWN = "unknown_store"
    """It holds none, and the lease store lists only others. It may replace one that was lost."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Candidate:
    """The identity and parameters with which this process stands for election.

    Attributes:
        leader_id: random id of this process.
        store_id: stable id of its store, as listed in the in-sync set.
        address: the address that it advertises.
        key: signs its claims and verifies those of others.
        timeout_s: duration of the leader lease, seconds.
        lease_store_name: how messages name the lease store. It must not contain credentials.
    """

    run_id: str
    leader_id: str
    store_id: str
    address: str
    key: bytes = field(repr=False)
    timeout_s: float
    lease_store_name: str = "Redis"


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A leadership claim with a verified signature.

    Attributes:
        term: the claimed term.
        leader_id: id of the leading process; empty if only the term is known.
        address: the leader's address; empty if unknown.
    """

    term: int
    leader_id: str
    address: str = ""

    def supersedes(self, other: Holder) -> bool:
        """Whether this claim has a higher term, or adds a missing leader id or address."""
        if self.term != other.term:
            return self.term > other.term
        is_named = bool(self.leader_id) and not other.leader_id
        return is_named or (bool(self.address) and not other.address)

    @property
    def text(self) -> str:
        """A human-readable description of the claim."""
        if not self.leader_id:
            return f"term {self.term} has begun"
        return f"{self.leader_id} leads in term {self.term}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseReading:
    """One answer from the lease store.

    Attributes:
        holder: the holder of the lease; None if it is free.
        term: highest term that the lease store knows.
        in_sync: ids of the stores that can take over without losing rounds; None if the lease store
            has no state for this run.
        asked_at: when the request was sent, seconds. The lease is timed from this instant.
        remaining_s: time left on the holder's lease. A standby polls again when it expires.
        uptime_s: the least time for which the server that answered has been running.
    """

    holder: Holder | None
    term: int
    in_sync: frozenset[str] | None
    asked_at: float
    remaining_s: float = math.inf
    uptime_s: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """The state that another synchronizer of the run reports.

    Attributes:
        address: where it was asked.
        position: (term, global step) of the newest record in its store.
        standing: how to read that position.
        leads: its claim, if it leads.
        copied_to: if it has led that record's term, the stores with every round that it published.
    """

    address: str
    position: tuple[int, int]
    standing: Standing = Standing.FOLLOWING
    leads: Holder | None = None
    copied_to: frozenset[str] = frozenset()


@dataclass(slots=True, kw_only=True)
class ReplicaState:
    """The state of our store that the election depends on. Each poll acts on it.

    Attributes:
        position: (term, global step) of the newest complete record in our store.
        is_loaded: False until the store has been read, at the start and after each term of ours.
        begun_term: highest term that our store has begun, even without a record; 0 for none.
        is_intact: whether our store certainly has every round that it has acknowledged. One that
            defers its syncs may have lost some in a power cut, until it catches up with a leader.
        leader_seen_at: time of the last message on the replication stream, seconds; None if no
            stream is open.
        may_lead: False while the store cannot serve or an operator forbids leading.
        shards_problem: why its shards cannot serve the store's newest record; empty if they can.
        offers_to_lead: whether our leader is stalled and we would do better; see `core.handover`.
    """

    position: tuple[int, int] = NO_RECORD
    is_loaded: bool = False
    begun_term: int = 0
    is_intact: bool = False
    leader_seen_at: float | None = None
    may_lead: bool = True
    shards_problem: str = ""
    offers_to_lead: bool = False

    @property
    def can_serve(self) -> bool:
        """Whether our store and its shards could serve a term."""
        return self.may_lead and not self.shards_problem


# -- effects -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadLease:
    """Read the lease. Answer with `LeaseCore.on_lease_read` or `LeaseCore.on_no_answer`."""


@dataclass(frozen=True, slots=True)
class RenewLease:
    """Renew our lease. Answer as for `ReadLease`."""


@dataclass(frozen=True, slots=True)
class AcquireLease:
    """Try to acquire the lease for this term. Answer as for `ReadLease`.

    Attributes:
        term: the new term.
        surveyed_term: the lease store's term at a survey that we have won; None without a survey.
    """

    term: int
    surveyed_term: int | None = None


@dataclass(frozen=True, slots=True)
class AskPeers:
    """Ask the other synchronizers for their state. Answer with `LeaseCore.on_peers`."""


@dataclass(frozen=True, slots=True)
class Lead:
    """Start leading this term."""

    term: int


@dataclass(frozen=True, slots=True)
class StepDown:
    """Stop publishing in our term, because another process leads or may lead."""

    reason: str


@dataclass(frozen=True, slots=True)
class PersistPromotion:
    """Persist a forced promotion beside the store.

    Answer with `on_promotion_persisted` or `on_promotion_not_persisted`. If the term is not 0, do
    not follow any leader meanwhile.

    Attributes:
        term: the term that this process is about to lead; 0 clears the promotion.
    """

    term: int


Effect = ReadLease | RenewLease | AcquireLease | AskPeers | Lead | StepDown | PersistPromotion


# -- state -----------------------------------------------------------------------------------------


@dataclass(slots=True)
class ForcedPromotion:
    """A forced promotion. It is persisted beside the store, so it survives a restart.

    Attributes:
        term: the newest forced term that was persisted; 0 if no promotion is in force.
        wanted: the term that is being persisted and will be led next; 0 for none.
        begun: the newest forced term that our store has begun. Only this term may be announced. A
            process that learns of a term follows no lower one, so announcing a term that then fails
            to begin would stop it from following the hub.
    """

    term: int = 0
    wanted: int = 0
    begun: int = 0

    def void(self) -> list[Effect]:
        """Cancels the promotion, because a later term exists or our store cannot lead."""
        if not self.term and not self.wanted:
            return []
        self.term = self.wanted = 0
        return [PersistPromotion(0)]


class LeaseCore:
    """The election state of one synchronizer process.

    Args:
        peers: addresses of the other configured synchronizers.
        now: seconds of a monotonic clock.
        forced_term: term of a forced promotion persisted beside our store; 0 for none.

    Attributes:
        replica: the state of our store; the driver keeps it current.
        role: our current role.
        term: the term that we lead, or led last.
        highest: the claim with the highest term received.
        held_until: the lease is certainly ours until this time, seconds.
        yields: set by the driver of a stalled leader, which then lets its lease expire.
        why_waiting: human-readable reason why we do not lead or do not serve our term yet.
        promotion: the state of a forced promotion.
        refusal: why this process must end, because another run has used its ``run_id``.
        store_id, leader_id, timeout_s: those of the candidate.
    """

    def __init__(
        self, candidate: Candidate, peers: Sequence[str], *, now: float, forced_term: int = 0
    ) -> None:
        self._candidate = candidate
        self.store_id = candidate.store_id
        self.leader_id = candidate.leader_id
        self.timeout_s = candidate.timeout_s
        self._peers = peers
        self.replica = ReplicaState()
        self.role = Role.FOLLOWING
        self.term = self._stored_term = self._requested_term = self._led_term = 0
        self.highest = Holder(term=0, leader_id="")
        self.held_until = self._next_at = self._defer_until = now
        self.why_waiting = "waiting for the first answer from Redis"
        self._defer_reason = ""
        self._asking_since: float | None = None
        self._is_asking_peers = False
        self._reading: LeaseReading | None = None
        self._up_since = now  # The server of that reading started at this time or earlier.
        self._renewed_at = -math.inf  # Some leader renewed its lease at this time or later.
        self._surveyed: LeaseReading | None = None  # the reading that began the survey in flight
        self._won_survey_in: int | None = None  # the lease store's term; valid for one poll
        self.yields = False
        self.promotion = ForcedPromotion(forced_term)
        self.refusal: DilocoError | None = None
        self._excluded_since: dict[Reason, float] = {}

    # -- queries ---------------------------------------------------------------------------------

    @property
    def leader(self) -> Holder | None:
        """The known leader: this process or the highest claim received; None if unknown."""
        if self.role is Role.LEADING:
            return Holder(term=self.term, leader_id=self.leader_id)
        return self.highest if self.highest.term else None

    def leads(self, term: int) -> bool:
        """Whether we lead exactly this term."""
        return self.role is Role.LEADING and self.term == term

    def holds(self, now: float) -> bool:
        """Whether the lease is certainly ours at ``now``."""
        return self.role is Role.LEADING and now < self.held_until

    @property
    def is_forced(self) -> bool:
        """Whether we lead by a forced promotion that the lease store has not confirmed yet."""
        return self.role is Role.LEADING and self.term == self.promotion.term

    @property
    def may_announce(self) -> bool:
        """Whether we lead a term that may be announced. See `ForcedPromotion.begun`."""
        has_begun = not self.is_forced or self.promotion.begun == self.term
        return self.role is Role.LEADING and has_begun

    def may_publish(self, now: float) -> bool:
        """Whether we may publish: we hold the lease or lead by a forced promotion."""
        return self.is_forced or self.holds(now)

    def is_electable(self, now: float) -> bool:
        """Whether the lease store answers, and would grant us the lease once it is free."""
        reading = self._reading
        if reading is None or now >= reading.asked_at + self.timeout_s:
            return False
        return self.replica.can_serve and self.is_vouched_for(reading)

    def is_vouched_for(self, reading: LeaseReading) -> bool:
        """Whether the lease store lists our store as in sync, and can be believed."""
        return self.store_id in (reading.in_sync or ()) and self.trusts(reading)

    def trusts(self, reading: LeaseReading) -> bool:
        """Whether every store in the in-sync set certainly has every published round."""
        # A restarted server may hold data of any age, even a lease that has not expired. Only a
        # renewal after its start shows that a leader has corrected the set. A replica that Sentinel
        # promotes passes, because it was running all along and every write has waited for it.
        is_current = self._up_since < self._renewed_at
        # A forced leader publishes without writing to the lease store.
        has_missed_promotion = self._used_term() >= reading.term + TERM_GAP
        return self.replica.is_intact and is_current and not has_missed_promotion

    @property
    def standing(self) -> Standing:
        """What this process reports to its peers while it follows."""
        if not self.replica.is_loaded:
            return Standing.LOADING
        if self.replica.position != NO_RECORD:
            return Standing.FOLLOWING
        if self._reading is None:
            return Standing.LOADING  # Only the lease store can tell the other two apart.
        return Standing.UNKNOWN if self._is_excluded(self._reading) else Standing.EMPTY

    def _is_excluded(self, reading: LeaseReading) -> bool:
        return reading.in_sync is not None and self.store_id not in reading.in_sync

    def wake_at(self) -> float:
        """When `tick` is due."""
        return self._next_at if self._asking_since is None else self._asking_since + self.timeout_s

    # -- events ----------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Polls the lease store when due, with at most one request in flight."""
        if now < max(self.wake_at(), self._next_at):
            return []
        renews = self.may_announce and not self.yields
        return [self._ask(RenewLease() if renews else ReadLease(), now)]

    def on_no_answer(self, now: float) -> list[Effect]:
        """Handles a request that the lease store did not answer but may have executed."""
        self._schedule_poll(now)
        self._surveyed = self._won_survey_in = None
        if self.role is Role.LEADING:
            return self._ask_peers() if self.is_forced else []
        if (resumed := self._resume(0, now)) is not None:
            return resumed
        self.why_waiting = f"{self._candidate.lease_store_name} does not answer"
        # A leader may be waiting for our acknowledgement, and only a peer can name it now.
        return self._ask_peers() if self.replica.leader_seen_at is None else []

    def on_foreign_lease(self, now: float) -> list[Effect]:
        """Handles an answer whose lease is not signed with our key. It counts as no answer."""
        effects = self.on_no_answer(now)
        if self.role is Role.FOLLOWING and not self.promotion.term:
            self.why_waiting = _FOREIGN_LEASE
            if not self.highest.term:  # If we have seen our run's leader, keep waiting instead.
                self._refuse_in_time(Reason.RUN_MISMATCH, _FOREIGN_LEASE, now)
        return effects

    def _refuse_in_time(self, reason: Reason, message: str, now: float) -> None:
        """Sets `refusal` once ``reason`` has kept us from leading for several lease timeouts."""
        since = self._excluded_since.setdefault(reason, now)
        if now >= since + _TIMEOUTS_TO_REFUSAL * self.timeout_s:
            self.refusal = DilocoError(reason, message)

    def on_lease_read(self, reading: LeaseReading, now: float) -> list[Effect]:
        """Handles an answer from the lease store."""
        self._schedule_poll(now)
        previous = self._reading
        self._note_reading(reading, now)
        has_won_survey = self._won_survey_in == reading.term
        self._won_survey_in = None
        if self.role is Role.LEADING:
            return self._on_renewed(reading)
        if (resumed := self._resume(reading.term, now)) is not None:
            return resumed
        if previous is None and reading.in_sync != frozenset({self.store_id}):
            # Our previous process may have led, and this one may fail the same way.
            self.defer_to_peers("this process has just started", now)
        elif previous is not None and previous.in_sync is not None and reading.in_sync is None:
            self.defer_to_peers("Redis has lost this run, and a leader may restore it", now)
        if reading.holder is None:
            return self._may_acquire(reading, now, has_won_survey=has_won_survey)
        if reading.holder.leader_id == self.leader_id:
            return self._on_granted(reading.holder, reading.asked_at)
        effects = self.on_claim(reading.holder)
        return effects + self._wait(reading.holder.text, now + reading.remaining_s + _JUST_AFTER_S)

    def _note_reading(self, reading: LeaseReading, now: float) -> None:
        self._reading = reading
        self._stored_term = reading.term
        self._up_since = now - reading.uptime_s
        if reading.holder is not None:
            age_s = max(self.timeout_s - reading.remaining_s, 0.0)
            self._renewed_at = max(self._renewed_at, reading.asked_at - age_s)
            self._surveyed = None
        if reading.holder is not None or reading.in_sync is None:
            self._excluded_since.clear()

    def on_peers(self, peers: Collection[Peer], now: float) -> list[Effect]:
        """Handles the states reported by the peers that answered."""
        effects = [x for peer in peers if peer.leads for x in self.on_claim(peer.leads)]
        self._is_asking_peers = False
        reading = self._surveyed
        self._surveyed = None
        if reading is None or self.role is Role.LEADING:
            return effects
        if self.standing is Standing.UNKNOWN:
            self._wait_as_unknown(peers, now)
        elif objection := self._objection(reading, peers):
            self.why_waiting = objection
        else:
            # A peer may begin to lead right after its answer. That raises the lease store's term,
            # so the verdict holds only for the term that we read before we asked.
            self._won_survey_in = reading.term
            self._next_at = min(self._next_at, now)
        return effects

    def on_claim(self, holder: Holder) -> list[Effect]:
        """Handles a verified claim from the lease store, a peer or a learner."""
        if holder.leader_id == self.leader_id:
            return []  # our own claim, relayed
        # Any claim replaces one of our own that we gave up. An emptied lease store may grant that
        # term again, or the leader of an earlier term may return. That leader must learn from us
        # that a later term has begun, or it would lead forever while we follow ourselves.
        is_ours = self.role is Role.FOLLOWING and self.highest.leader_id == self.leader_id
        if is_ours or holder.supersedes(self.highest):
            self.highest = holder
        if self.role is Role.LEADING and holder.term > self.term:
            return self._overtaken(holder.text)
        if self.role is Role.LEADING and holder.term == self.term and holder.leader_id:
            # Two leaders share a term. Step down, so that the next election picks a higher one.
            return self._overtaken(f"{holder.leader_id} claims term {holder.term}, too")
        forced = self.promotion.wanted - 1 if self.promotion.wanted else self.promotion.term
        return self.promotion.void() if 0 < forced < holder.term else []

    def defer_to_peers(self, reason: str, now: float) -> None:
        """Lets other synchronizers acquire the lease first, for one lease timeout."""
        self._defer_until = now + self.timeout_s
        self._defer_reason = reason

    def step_down(self, reason: str) -> list[Effect]:
        """Stops leading. It does nothing for a follower."""
        if self.role is not Role.LEADING:
            return []
        self.role = Role.FOLLOWING
        self.yields = False
        self.why_waiting = reason
        return [StepDown(reason)]

    # -- forced promotion --------------------------------------------------------------------------

    def promotion_refusal(
        self, reading: LeaseReading | None, peers: Collection[Peer], now: float, *, has_cut: bool
    ) -> tuple[Reason, str] | None:
        """Returns why a forced promotion is refused, or None if it is allowed.

        A leader that answers or holds the lease is alive, and forcing a promotion would discard its
        rounds. No flag overrides this, because stopping that leader (SIGTERM) lets an in-sync
        standby take over without loss. A leader that cannot merge hands over if Redis answers.

        Args:
            reading: the lease store's current answer; None if it does not answer.
            peers: the synchronizers that answer now.
            now: seconds.
            has_cut: whether our store holds a complete copy of the run's state.
        """
        if self.may_publish(now):
            return Reason.LEADS_ALREADY, f"this synchronizer already leads in term {self.term}"
        if alive := self._describe_live_leader(reading, peers, now):
            return Reason.HUB_ANSWERS, (
                f"{alive}: the hub is not lost. To lead here, stop that leader first; an in-sync "
                "standby then takes over without losing rounds"
            )
        if reading is not None and reading.holder is None and self.is_vouched_for(reading):
            return Reason.HUB_ANSWERS, (
                "Redis answers and this store is in sync, so this standby will take over shortly "
                "without losing rounds"
            )
        if not has_cut:
            return Reason.STORE_LOST, (
                "this standby's store has no complete copy of the run, so it cannot lead; "
                "promote another standby"
            )
        return None

    def _describe_live_leader(
        self, reading: LeaseReading | None, peers: Collection[Peer], now: float
    ) -> str:
        """Describes the evidence that a leader is alive; empty if there is none."""
        seen_at = self.replica.leader_seen_at
        if seen_at is not None and now < seen_at + self.timeout_s:
            return f"{self.highest.text} and is still replicating to this standby"
        if leads := next((peer.leads for peer in peers if peer.leads is not None), None):
            where = f" at {leads.address}" if leads.address else ""
            return f"{leads.leader_id} answers{where} and leads in term {leads.term}"
        if reading and (holder := reading.holder) and holder.leader_id != self.leader_id:
            return (
                f"Redis answers, and {holder.leader_id} holds the lease there in term "
                f"{holder.term} (if that process is dead, its lease will expire soon)"
            )
        return ""

    def force_promotion(self, draw: int) -> list[Effect]:
        """Starts a forced promotion. Check `promotion_refusal` first.

        Args:
            draw: a random integer in [0, `SPREAD`).
        """
        assert self.role is Role.FOLLOWING, "a leader must step down first"
        assert 0 <= draw < SPREAD, f"draw {draw}"
        return self._request_promotion(max(self._stored_term, self._used_term()) + TERM_GAP + draw)

    def on_promotion_persisted(self, term: int) -> list[Effect]:
        """Starts leading the persisted term; 0 confirms that the promotion was cleared."""
        if not term:
            self.promotion.term = 0
        if not term or term != self.promotion.wanted:
            return []  # voided meanwhile; clearing it has been requested
        self.promotion.term = term
        self.promotion.wanted = 0
        self.role = Role.LEADING
        self.term = term
        self.why_waiting = f"starting term {term} by forced promotion"
        return [Lead(term)]

    def on_promoted_term_begun(self) -> None:
        """Records that our store has begun the forced term, which may now be announced."""
        if self.is_forced:
            self.promotion.begun = self._led_term = self.term
            self.highest = Holder(term=self.term, leader_id=self.leader_id)

    def on_promotion_not_persisted(self, why: str) -> list[Effect]:
        """Handles a failed write. An earlier persisted promotion stays and is retried."""
        self.promotion.wanted = 0
        return self._wait(f"the forced promotion cannot be saved beside the store: {why}")

    def _request_promotion(self, term: int) -> list[Effect]:
        self._surveyed = None
        self.why_waiting = f"saving the forced promotion to term {term}"
        self.promotion.wanted = term
        return [PersistPromotion(term)]  # It must be persisted before it is announced.

    def _resume(self, stored_term: int, now: float) -> list[Effect] | None:
        """Resumes a persisted forced promotion; returns None if there is none."""
        if self.promotion.wanted or not self.promotion.term:
            return [] if self.promotion.wanted else None
        # Once the lease store has reached the forced term, the lease decides again.
        known_term = max(self.highest.term, self.replica.begun_term)
        if stored_term >= self.promotion.term or known_term > self.promotion.term:
            return self.promotion.void()
        if shards_problem := self.replica.shards_problem:
            return self._wait(f"the forced promotion needs all shards: {shards_problem}")
        if not self.replica.may_lead or self.replica.position == NO_RECORD:
            return self._wait("the forced promotion needs a store with a complete copy of the run")
        if now < self._defer_until:
            why = f"the forced promotion will be retried: {self._defer_reason}"
            return self._wait(why, self._defer_until)
        return self._request_promotion(1 + max(stored_term, self._used_term()))

    # -- following -------------------------------------------------------------------------------

    def _wait(self, why: str, until: float = math.inf) -> list[Effect]:
        """Records why nothing can be done now, and polls again by ``until``."""
        self.why_waiting = why
        self._next_at = min(self._next_at, until)
        return []

    def _may_acquire(
        self, reading: LeaseReading, now: float, *, has_won_survey: bool
    ) -> list[Effect]:
        """Decides whether to acquire the free lease."""
        if not self.replica.can_serve:
            return self._wait(self.replica.shards_problem or "this synchronizer may not lead now")
        last_seen_at = None if self.replica.offers_to_lead else self.replica.leader_seen_at
        if last_seen_at is not None and now < last_seen_at + self.timeout_s:
            # The leader still publishes on our acknowledgements. Acquiring the lease would only
            # fence a healthy leader.
            why = "the leader lost its lease, but is still replicating"
            return self._wait(why, last_seen_at + self.timeout_s)
        if now < self._defer_until:
            why = f"letting another synchronizer lead first: {self._defer_reason}"
            return self._wait(why, self._defer_until)
        if not self.replica.is_loaded:
            return self._wait("loading its store")
        if self.is_vouched_for(reading):
            return self._acquire(now)
        if has_won_survey:
            return self._acquire(now, surveyed_term=reading.term)
        # Answers to an earlier request may predate this reading, and so make no survey.
        if not self._is_asking_peers:
            self._surveyed = reading
        return self._ask_peers()

    def _objection(self, reading: LeaseReading, peers: Collection[Peer]) -> str:
        """Judges a survey. Returns why this process must not lead; empty if it may."""
        position = self.replica.position
        # A listed store that is empty shows that no round was published. It defers to our seed, so
        # waiting for the other stores would leave the run without any leader.
        is_unstarted = not position[1] and any(x.standing is Standing.EMPTY for x in peers)
        is_excluded = self._is_excluded(reading) and not is_unstarted
        for peer in peers:
            if peer.leads is not None:
                return f"{peer.leads.text} at {peer.address}"
            if self._is_unpublished(peer):
                continue  # It may have lost a shard, and never lead again.
            # Without the lease store's word against us, a higher term beats a higher step: a
            # restore or a forced promotion has discarded those steps on purpose.
            if peer.position > position or (is_excluded and peer.position[1] > position[1]):
                step = peer.position[1]
                return self._waits_for(f"{peer.address}, which is at global step {step}, to lead")
            if peer.standing is Standing.LOADING:
                return self._waits_for(f"{peer.address} to load its store")
            if is_excluded and peer.standing is Standing.UNKNOWN:
                return self._waits_for(f"{peer.address}, which is empty, to get its store back")
        # A new run must be able to begin before its standby exists. This discards nothing: a store
        # with rounds follows no leader of another seed.
        if position == NO_RECORD and reading.in_sync in (None, {self.store_id}):
            return ""
        answered = {peer.address for peer in peers}
        silent = ", ".join(address for address in self._peers if address not in answered)
        return silent and self._waits_for(f"an answer from {silent}, which may have more rounds")

    def _is_unpublished(self, peer: Peer) -> bool:
        """Whether a former leader is ahead by one round, which has waited for us in vain."""
        term, step = self.replica.position
        is_awaited = self.store_id in peer.copied_to and self.replica.is_intact
        is_ahead = peer.standing is Standing.FOLLOWING and peer.position == (term, step + 1)
        return is_awaited and is_ahead

    def _waits_for(self, what: str) -> str:
        """Describes a wait that only a peer or an operator can end."""
        if self.replica.position == NO_RECORD:
            return f"this store is empty; waiting for {what}"
        is_excluded = self._reading is not None and self._is_excluded(self._reading)
        doubt = "Redis says that this store is missing published rounds; " if is_excluded else ""
        command = f"{PROMOTE_COMMAND} --address {self._candidate.address}"
        return (
            f"{doubt}waiting for {what}. If that will not happen, lead from global step "
            f"{self.replica.position[1]} with `{command}`"
        )

    def _wait_as_unknown(self, peers: Collection[Peer], now: float) -> None:
        """Waits for a leader to fill our empty store. Gives up if no peer can lead either."""
        self.why_waiting = _UNKNOWN_STORE
        num_unknown = sum(peer.standing is Standing.UNKNOWN for peer in peers)
        # Keep the verdict even if the peers stop answering, because they exit for the same reason.
        if Reason.STORE_LOST in self._excluded_since or num_unknown == len(self._peers):
            self._refuse_in_time(Reason.STORE_LOST, _NO_KNOWN_STORE, now)

    def _acquire(self, now: float, surveyed_term: int | None = None) -> list[Effect]:
        next_term = 1 + max(self._stored_term, self._used_term())
        self._requested_term = max(next_term, self._requested_term)
        self.why_waiting = f"requesting the lease for term {self._requested_term}"
        return [self._ask(AcquireLease(self._requested_term, surveyed_term), now)]

    def _on_granted(self, holder: Holder, asked_at: float) -> list[Effect]:
        if holder.term <= self._used_term() or not self.replica.can_serve:
            # The grant came too late: its term was already used or overtaken.
            return self._wait(f"term {holder.term} is over; waiting for its lease to expire")
        self.role = Role.LEADING
        self.term = self._led_term = holder.term
        self.why_waiting = f"starting term {self.term}"
        self.highest = holder
        self.held_until = asked_at + self.timeout_s
        return [Lead(self.term)]

    def _used_term(self) -> int:
        """The highest term known to have been led, even if the lease store has lost it."""
        replica = self.replica
        stored = max(replica.position[0], replica.begun_term, self.promotion.term)
        return max(stored, self.highest.term, self._led_term)

    # -- leading ---------------------------------------------------------------------------------

    def _on_renewed(self, reading: LeaseReading) -> list[Effect]:
        holder = reading.holder
        if holder is not None and self.leads(holder.term) and holder.leader_id == self.leader_id:
            # A yielding leader reads its lease without renewing it, so use the time that is left.
            left_s = min(reading.remaining_s, self.timeout_s)
            self.held_until = max(self.held_until, reading.asked_at + left_s)
            return [PersistPromotion(0)] if self.is_forced else []
        if holder is not None and holder.term > self.term:
            return self.on_claim(holder)
        if reading.term > self.term:
            return self._overtaken(f"term {reading.term} has begun")
        if self.is_forced:
            return self._ask_peers()  # the next renewal deposes the recorded holder
        if holder is not None:
            return self.step_down(f"{holder.leader_id} holds the lease in term {holder.term}")
        return []

    def _overtaken(self, reason: str) -> list[Effect]:
        return [*self.step_down(reason), *self.promotion.void()]

    # -- polling -----------------------------------------------------------------------------------

    def _ask(self, question: Effect, now: float) -> Effect:
        self._asking_since = now
        return question

    def _ask_peers(self) -> list[Effect]:
        """Asks the peers, with at most one request in flight. The request names our leader."""
        if self._is_asking_peers:
            return []
        self._is_asking_peers = True
        return [AskPeers()]

    def _schedule_poll(self, now: float) -> None:
        self._asking_since = None
        num_polls = _POLLS_DURING_OFFER if self.replica.offers_to_lead else _POLLS_PER_TIMEOUT
        self._next_at = now + self.timeout_s / num_polls
