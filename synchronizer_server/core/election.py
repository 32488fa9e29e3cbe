"""Who leads: the lease of leadership as a state machine (design section 6).

One of these runs in every synchronizer process that has a keeper of leases. It reads the keeper,
bids when it may, renews while it leads and steps down when somebody else does. It knows no keys
and no network: whoever drives it passes on only claims whose signature was checked.

    FOLLOWING --bid granted--> LEADING --another holder, or a higher term heard--> FOLLOWING
    FOLLOWING --operator's word kept--> LEADING, without the lease until the keeper grants it

On an operator's word that the hub is lost (`core.word`) a process leads while the keeper does not
answer, or names the leader of a lower term, whom it deposes. The word is over once the keeper has
granted the lease, and void once a higher term is heard of.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from decoupled_diloco.errors import Reason


class Role(StrEnum):
    """What a synchronizer process does."""

    FOLLOWING = "following"
    LEADING = "leading"


@dataclass(frozen=True, slots=True, kw_only=True)
class Holder:
    """A claim of leadership that was found signed.

    Attributes:
        term: its term.
        leader_id: id of the leading process; empty where the term is known to have begun, and no
            more.
        address: where it is reached; empty where that is not known.
    """

    term: int
    leader_id: str
    address: str = ""

    def supersedes(self, other: Holder) -> bool:
        """Whether it is of a higher term, or says who or where the leader is and the other not."""
        if self.term != other.term:
            return self.term > other.term
        is_named = bool(self.leader_id) and not other.leader_id
        return is_named or (bool(self.address) and not other.address)

    @property
    def text(self) -> str:
        """Who leads, for people."""
        if not self.leader_id:
            return f"term {self.term} has begun"
        return f"{self.leader_id} leads in term {self.term}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """What the keeper said.

    Attributes:
        holder: who holds the lease; None where nobody does.
        term: highest term that the keeper knows.
        in_sync: stores by whose take-over nothing is lost; None where it knows nothing of the run.
        asked_at: when it was asked, seconds: a lease counts from there.
        remaining_s: how long the holder has it still; a standby looks again when it is over.
    """

    holder: Holder | None
    term: int
    in_sync: frozenset[str] | None
    asked_at: float
    remaining_s: float = math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class Peer:
    """What another synchronizer of the run says of itself.

    Attributes:
        position: (term, global step) of the newest record in its store; (0, 0) for none.
        leads: its claim, where it leads.
    """

    position: tuple[int, int]
    leads: Holder | None = None


# -- effects -------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ReadLease:
    """Ask the keeper; answer with `LeaseCore.seen` or `LeaseCore.unanswered`."""


@dataclass(frozen=True, slots=True)
class RenewLease:
    """Renew the lease of `LeaseCore.claim`; answer as `ReadLease`."""


@dataclass(frozen=True, slots=True)
class AcquireLease:
    """Try to acquire the lease with this term; answer as `ReadLease`."""

    term: int


@dataclass(frozen=True, slots=True)
class AskPeers:
    """Ask the other synchronizers where they stand; answer with `LeaseCore.peers`."""


@dataclass(frozen=True, slots=True)
class Lead:
    """The lease is ours: begin this term."""

    term: int


@dataclass(frozen=True, slots=True)
class StepDown:
    """Somebody else leads, or may: nothing is published under our term any more."""

    reason: str


@dataclass(frozen=True, slots=True)
class Forget:
    """Tell the keeper again to forget what we led; answer with `LeaseCore.forgotten`."""

    term: int


@dataclass(frozen=True, slots=True)
class PersistPromotion:
    """Persists a forced promotion beside the store.

    The driver answers with `on_promotion_persisted` or `on_promotion_not_persisted`.

    Follow nobody meanwhile, if there is a word.

    Attributes:
        term: the term that it is about to lead; 0: there is no word any more.
    """

    term: int


Effect = (
    ReadLease | RenewLease | AcquireLease | AskPeers | Lead | StepDown | Forget | PersistPromotion
)


@dataclass(slots=True, kw_only=True)
class ReplicaState:
    """What the rest of the process knows that a bid depends on; kept up to date by who drives.

    Attributes:
        position: (term, global step) of the newest complete record in our store; (0, 0) for none.
        begun_term: highest term that ever began in our store, also without a record; 0 for none.
        in_sync: whether our store had all published rounds when we last heard; True for the store
            of a leader and for one that never followed.
        leader_seen_at: when the leader was last heard on the replication stream, seconds; None
            where no stream is open.
        may_lead: False while the store cannot serve, or on an operator's word.
    """

    position: tuple[int, int] = (0, 0)
    begun_term: int = 0
    in_sync: bool = True
    leader_seen_at: float | None = None
    may_lead: bool = True


TERM_GAP: Final = 1_000_000
"""How far above every term that is known here a word begins.

While it is cut off the hub goes on, and every restart and take-over there takes one term. One that
took a term each second would need eleven days of a cut to come so far; usual are a few a week. With
terms up to 2^50 there is room for 10^9 words. It marks them, too: no term is so far above what a
keeper of the lease knows but one that began on a word.
"""

SPREAD: Final = 1_000
"""Two words given in parts that do not hear of each other get different terms, but once in so many;
then both step down when they meet."""


@dataclass(slots=True)
class ForcedPromotion:
    """An operator's word, kept beside the store, so that it holds for the next process, too.

    Attributes:
        term: the newest term that it was kept for; 0 where none stands.
        wanted: the term for which it is being kept, to lead it then; 0 for none.
        begun: the newest term that our store has begun on it: only of that one others may hear.
            Whoever hears of a term follows no lower one, and one that cannot begin must not keep
            the hub from being followed.
    """

    term: int = 0
    wanted: int = 0
    begun: int = 0

    def want(self, term: int) -> list[Effect]:
        """It is to be kept before anybody hears of its term."""
        self.wanted = term
        return [PersistPromotion(term)]

    def kept(self, term: int) -> bool:
        """It is kept, or with 0 forgotten; returns whether its term is led now."""
        if not term:
            self.term = 0
        if not term or term != self.wanted:
            return False  # void by now: that is being kept, too
        self.term, self.wanted = term, 0
        return True

    def void(self) -> list[Effect]:
        """Somebody leads a later term, or our store cannot lead."""
        if not self.term and not self.wanted:
            return []
        self.term = self.wanted = 0
        return [PersistPromotion(0)]

    def heard(self, term: int) -> list[Effect]:
        """A claim of another process was heard."""
        known = self.wanted - 1 if self.wanted else self.term
        return self.void() if known and term > known else []

    def is_over(self, stored_term: int, known_term: int) -> bool:
        """Whether a word of before leads nowhere any more.

        Args:
            stored_term: the highest that the keeper of the lease knows: from the word's own term
                on it has confirmed it, and the lease decides.
            known_term: the highest that was heard, or ever began in our store.
        """
        return stored_term >= self.term or known_term > self.term


def why_not(
    core: LeaseCore, seen: Seen | None, peers: Collection[Peer], now: float, *, has_cut: bool
) -> tuple[Reason, str] | None:
    """Why a word is refused; None where it is taken.

    A leader that answers, or holds the lease, is alive: a word would give its rounds up, and no
    flag allows that, since there is always a way that loses nothing. To lead elsewhere, stop the
    leader (SIGTERM): a standby in sync takes over. Where it lives and cannot merge, stop it, too;
    then it does not answer.

    Args:
        core: our part in the election.
        seen: what the keeper of the lease said just now; None where it does not answer.
        peers: the synchronizers that answer now.
        now: seconds.
        has_cut: whether our store holds a complete cut of the run.
    """
    if core.may_publish(now):
        return Reason.LEADS_ALREADY, f"this synchronizer leads, in term {core.term}"
    alive = _who_answers(core, seen, peers, now)
    if alive:
        return Reason.HUB_ANSWERS, (
            f"{alive}: the hub is not lost. To lead here, stop that leader first: a standby in "
            "sync then takes over, and nothing is given up"
        )
    is_free = seen is not None and seen.holder is None and not core.is_outdated(seen)
    if is_free and seen is not None and core.store_id in (seen.in_sync or ()):
        return Reason.HUB_ANSWERS, (
            "Redis answers, and this store is in sync: it takes over by itself in a moment, and "
            "nothing is given up"
        )
    if not has_cut:
        return Reason.STORE_LOST, (
            "the store of this standby holds no complete cut of the run: there is nothing to lead "
            "from; promote another one"
        )
    return None


def _who_answers(core: LeaseCore, seen: Seen | None, peers: Collection[Peer], now: float) -> str:
    """What shows that a leader is alive; empty for nothing."""
    last_seen_at = core.replica.leader_seen_at
    if last_seen_at is not None and now < last_seen_at + core.timeout_s:
        who = core.highest
        return f"{who.text}, and its records come"
    for peer in peers:
        if peer.leads is not None:
            where = f" at {peer.leads.address}" if peer.leads.address else ""
            return f"{peer.leads.leader_id} answers{where}, and leads in term {peer.leads.term}"
    holder = None if seen is None else seen.holder
    if holder is not None and holder.leader_id != core.leader_id:
        return (
            f"Redis answers, and {holder.leader_id} holds the lease there in term {holder.term} "
            "(a dead one soon holds it no more)"
        )
    return ""


_POLLS_PER_TIMEOUT: Final = 4
_JUST_AFTER_S: Final = 0.02


class LeaseCore:
    """Decides about leadership.

    Args:
        store_id: stable id of our store: what ``in_sync`` is about.
        leader_id: random id of this process.
        timeout_s: time-out of the lease.
        num_peers: other synchronizers of the run that are configured.
        now: seconds of a monotonic clock.
        word_term: term of an operator's word that was kept beside our store; 0 for none.

    Attributes:
        standing: what a bid depends on; kept up to date by who drives.
        role: what we do.
        term: the term that we lead, or led last.
        highest: the claim of the highest term that was heard.
        held_until: until when the lease is ours for sure, seconds.
        why_waiting: why we do not lead, or do not serve our term yet.
        is_alone: whether our store alone was in sync when our term was granted.
        word: an operator's word that the hub is lost.
        store_id, leader_id, timeout_s: as above.
    """

    def __init__(
        self,
        *,
        store_id: str,
        leader_id: str,
        timeout_s: float,
        num_peers: int,
        now: float,
        forced_term: int = 0,
    ) -> None:
        self.replica = ReplicaState()
        self.role = Role.FOLLOWING
        self.term = self._stored_term = self._requested_term = self._led_term = (
            self._forget_term
        ) = 0
        self.highest = Holder(term=0, leader_id="")
        self.held_until = self._next_at = now
        self.why_waiting = "the keeper of the lease is asked"
        self.store_id, self.leader_id, self.timeout_s = store_id, leader_id, timeout_s
        self._num_peers = num_peers
        self._empty_since: float | None = None
        self._peers: tuple[Peer, ...] | None = None
        self._back_until, self._back_reason = now, ""
        self._has_looked = self.is_alone = self._is_asking_peers = False
        self._asking_since: float | None = None
        self.word = ForcedPromotion(forced_term)

    # -- queries ---------------------------------------------------------------------------------

    @property
    def leader(self) -> Holder | None:
        """Who leads as far as we know: ourselves, or the highest claim heard; None for nobody."""
        if self.role is Role.LEADING:
            return Holder(term=self.term, leader_id=self.leader_id)
        return self.highest if self.highest.term else None

    def holds(self, now: float) -> bool:
        """Whether the lease is ours for sure at ``now``."""
        return self.role is Role.LEADING and now < self.held_until

    @property
    def by_word(self) -> bool:
        """Whether we lead on an operator's word that no keeper of the lease has confirmed yet."""
        return self.role is Role.LEADING and self.term == self.word.term

    @property
    def may_announce(self) -> bool:
        """Whether we lead a term that others may hear of: see `ForcedPromotion.begun`."""
        return self.role is Role.LEADING and (not self.by_word or self.word.begun == self.term)

    def may_publish(self, now: float) -> bool:
        """Whether nobody else can lead: by the lease, or on an operator's word."""
        return self.by_word or self.holds(now)

    def wake_at(self) -> float:
        """When `tick` is due."""
        return self._next_at if self._asking_since is None else self._asking_since + self.timeout_s

    # -- events ----------------------------------------------------------------------------------

    def tick(self, now: float) -> list[Effect]:
        """Asks the keeper when it is time; one question at a time."""
        if self._asking_since is not None and now < self._asking_since + self.timeout_s:
            return []
        if now < self._next_at:
            return []
        return [self._ask(RenewLease() if self.may_announce else ReadLease(), now)]

    def unanswered(self, now: float) -> list[Effect]:
        """The keeper did not answer; whether it did what was asked is not known."""
        self._rest(now)
        if self.role is Role.LEADING:
            return self._ask_peers() if self.by_word else []
        if (word := self._resume(0, now)) is not None:
            return word
        self.why_waiting = "the keeper of the lease does not answer"
        is_found = self.highest.address or self.highest.leader_id == self.leader_id
        return self._ask_peers() if self.highest.term and not is_found else []

    def seen(self, seen: Seen, now: float) -> list[Effect]:
        """The keeper answered."""
        self._rest(now)
        self._stored_term = seen.term
        if self.role is Role.LEADING:
            return self._renewed(seen)
        if (word := self._resume(seen.term, now)) is not None:
            return word
        return [*self._retry_clear_in_sync(seen), *self._follow(seen, now)]

    def _follow(self, seen: Seen, now: float) -> list[Effect]:
        if seen.holder is not None and seen.holder.leader_id == self.leader_id:
            return self._granted(seen)
        self._empty_since = self._empty_since if seen.in_sync is None else None
        if not self._has_looked:
            # Our last life may have led; what ended it may end this one: followers go first.
            self._has_looked = True
            self.stand_back("this process has just started", now)
        if seen.holder is not None:
            effects = self.hear(seen.holder)
            self.why_waiting = seen.holder.text
            self._next_at = min(self._next_at, now + seen.remaining_s + _JUST_AFTER_S)
            return effects
        return self._may_acquire(seen, now)

    def peers(self, peers: Collection[Peer], now: float) -> list[Effect]:
        """The other synchronizers that answered said where they stand."""
        effects: list[Effect] = []
        for peer in peers:
            if peer.leads is not None:
                effects += self.hear(peer.leads)
        self._peers = tuple(peers)
        self._is_asking_peers = False
        if self._empty_since is not None:
            # Decided at the next answer of the keeper, which may know more by then.
            self._next_at = min(self._next_at, now)
        return effects

    def hear(self, holder: Holder) -> list[Effect]:
        """A signed claim was heard, from the keeper, a peer or a learner."""
        if holder.leader_id == self.leader_id:
            return []  # our own word, relayed
        # A claim of our own that we gave up stands in nobody's way: in a keeper that was emptied,
        # its term may be granted again, or the leader of an earlier one may be back. That one must
        # hear from us that a later term has begun, or it leads on for ever and we follow ourselves.
        is_ours = self.role is Role.FOLLOWING and self.highest.leader_id == self.leader_id
        if is_ours or holder.supersedes(self.highest):
            self.highest = holder
        if self.role is Role.LEADING and holder.term > self.term:
            return self._overtaken(holder.text)
        if self.role is Role.LEADING and holder.term == self.term and holder.leader_id:
            # Nobody can tell the two apart by their term: whoever bids next takes a higher one.
            return self._overtaken(f"{holder.leader_id} claims term {holder.term}, too")
        return self.word.heard(holder.term)

    def stand_back(self, reason: str, now: float) -> None:
        """For one time-out, others in sync have their turn to lead."""
        if self._num_peers:
            self._back_until, self._back_reason = now + self.timeout_s, reason

    def leads(self, term: int) -> bool:
        """Whether we lead this very term."""
        return self.role is Role.LEADING and self.term == term

    def step_down(self, reason: str, *, forget: bool = False) -> list[Effect]:
        """The process cannot lead on; to ``forget``, the keeper is told again until `forgotten`."""
        if self.role is not Role.LEADING:
            return []
        self._forget_term = self.term if forget else 0
        return self._step_down(reason)

    def forgotten(self) -> None:
        """The keeper has forgotten."""
        self._forget_term = 0

    def _retry_clear_in_sync(self, seen: Seen) -> list[Effect]:
        """A keeper that did not hear of it names our store alone, and nobody could ever lead."""
        if seen.term != self._forget_term:
            self._forget_term = 0
        is_free = seen.holder is None or seen.holder.leader_id == self.leader_id
        if not self._forget_term or not is_free or seen.in_sync != frozenset({self.store_id}):
            return []
        return [Forget(self._forget_term)]

    # -- an operator's word ----------------------------------------------------------------------

    def force_promotion(self, draw: int) -> list[Effect]:
        """An operator says that the hub is lost; see `word.why_not` first.

        Args:
            draw: chance, from 0 below `SPREAD`.
        """
        assert self.role is Role.FOLLOWING, "who leads has stepped down first"
        assert 0 <= draw < SPREAD, f"draw {draw}"
        return self._request_promotion(max(self._stored_term, self._used_term()) + TERM_GAP + draw)

    def on_promotion_persisted(self, term: int) -> list[Effect]:
        """An operator's word is kept; 0: there is none any more."""
        if not self.word.kept(term):
            return []
        self.role, self.term, self.is_alone = Role.LEADING, term, False
        self._empty_since = self._peers = None
        self.why_waiting = f"begins term {term} on an operator's word"
        return [Lead(term)]

    def on_promoted_term_begun(self) -> None:
        """Our store has begun the term that we lead on a word: now others may hear of it."""
        if self.by_word:
            self.word.begun = self._led_term = self.term
            self.highest = Holder(term=self.term, leader_id=self.leader_id)

    def on_promotion_not_persisted(self, why: str) -> list[Effect]:
        """It could not be kept; the one of before stands, and is tried again."""
        self.word.wanted = 0
        self.why_waiting = f"an operator's word cannot be kept beside the store: {why}"
        return []

    def _request_promotion(self, term: int) -> list[Effect]:
        self.why_waiting = f"keeps an operator's word before term {term}"
        return self.word.want(term)

    def _resume(self, stored_term: int, now: float) -> list[Effect] | None:
        """Leads again on a word of before; None where there is none."""
        if self.word.wanted or not self.word.term:
            return [] if self.word.wanted else None
        if self.word.is_over(stored_term, max(self.highest.term, self.replica.begun_term)):
            return self.word.void()
        if not self.replica.may_lead or self.replica.position == (0, 0):
            self.why_waiting = "an operator's word waits for a store with a complete cut"
            return []
        if now < self._back_until:
            self.why_waiting = f"an operator's word is tried again: {self._back_reason}"
            self._next_at = min(self._next_at, self._back_until)
            return []
        return self._request_promotion(1 + max(stored_term, self._used_term()))

    def _overtaken(self, reason: str) -> list[Effect]:
        return [*self._step_down(reason), *self.word.void()]

    def is_outdated(self, seen: Seen) -> bool:
        """Whether a term began on a word that the keeper was not told of: it names who was in sync
        before, by whose take-over all rounds since would be given up.
        """
        return seen.in_sync is not None and self._used_term() >= seen.term + TERM_GAP

    def _ask_peers(self) -> list[Effect]:
        """Asks peers, who are told by that whom we know to lead; one question at a time."""
        if self._is_asking_peers:
            return []
        self._is_asking_peers = True
        return [AskPeers()]

    # -- following -------------------------------------------------------------------------------

    def _may_acquire(self, seen: Seen, now: float) -> list[Effect]:
        """Nobody holds the lease."""
        if not self.replica.may_lead:
            self.why_waiting = "this synchronizer may not lead now"
            return []
        last_seen_at = self.replica.leader_seen_at
        if last_seen_at is not None and now < last_seen_at + self.timeout_s:
            # It publishes with our acknowledgement: a bid would only fence a healthy leader.
            self.why_waiting = "the leader lost its lease, but its records still come"
            self._next_at = min(self._next_at, last_seen_at + self.timeout_s)
            return []
        if seen.in_sync is None:
            return self._acquire_on_empty(now)
        if self.is_outdated(seen):
            word = f"term {self._used_term()} began on an operator's word, unknown to the keeper"
            self.why_waiting = f"{word}: its leader is to tell it, or another word is needed"
            return self._ask_peers()
        if self.store_id not in seen.in_sync:
            names = ", ".join(sorted(seen.in_sync)) or "nobody"
            self.why_waiting = f"our store misses published rounds; in sync: {names}"
            return []
        if now < self._back_until and seen.in_sync != frozenset({self.store_id}):
            self.why_waiting = f"lets another store in sync lead: {self._back_reason}"
            self._next_at = min(self._next_at, self._back_until)
            return []
        return self._acquire(now)

    def _acquire_on_empty(self, now: float) -> list[Effect]:
        """The keeper knows nothing of the run: new, or emptied while somebody leads."""
        if self._empty_since is None:
            self._empty_since, self._peers = now, None
        if now < self._empty_since + self.timeout_s:
            self.why_waiting = "the keeper knows nothing of the run; a leader may yet tell it"
            return [AskPeers()] if self._peers is None else []
        peers, replica = self._peers or (), self.replica
        own_term = max(replica.position[0], replica.begun_term)
        may_miss = not replica.in_sync or self.highest.term >= own_term + TERM_GAP
        if any(peer.position > replica.position for peer in peers):
            self.why_waiting = "another synchronizer has more rounds"
        elif may_miss and len(peers) < self._num_peers:
            self.why_waiting = "our store may miss rounds, and not every synchronizer answers"
        elif may_miss and any(peer.leads for peer in peers):
            # It may have been cut off from us since it was asked, and have merged more.
            self.why_waiting = "our store may miss rounds, and a peer leads"
        else:
            return self._acquire(now)
        self._peers = None
        return [AskPeers()]

    def _acquire(self, now: float) -> list[Effect]:
        self._requested_term = max(
            1 + max(self._stored_term, self._used_term()), self._requested_term
        )
        self.why_waiting = f"bids for term {self._requested_term}"
        return [self._ask(AcquireLease(self._requested_term), now)]

    def _granted(self, seen: Seen) -> list[Effect]:
        assert seen.holder is not None, "granted to us"
        if seen.holder.term <= self._used_term() or not self.replica.may_lead:
            # A term that was used already, or overtaken: the bid came too late.
            self.why_waiting = f"term {seen.holder.term} is over; its lease runs out"
            return []
        self.role, self.term = Role.LEADING, seen.holder.term
        self.is_alone = seen.in_sync == frozenset({self.store_id})
        self.why_waiting = f"begins term {self.term}"
        self._led_term = self.term
        self.highest = seen.holder
        self.held_until = seen.asked_at + self.timeout_s
        self._empty_since = self._peers = None
        return [Lead(self.term)]

    def _used_term(self) -> int:
        """The highest term that we know to have been led, whatever the keeper forgot."""
        replica = self.replica
        stored = max(replica.position[0], replica.begun_term, self.word.term)
        return max(stored, self.highest.term, self._led_term)

    # -- leading ---------------------------------------------------------------------------------

    def _renewed(self, seen: Seen) -> list[Effect]:
        holder = seen.holder
        if holder is not None and self.leads(holder.term) and holder.leader_id == self.leader_id:
            self.held_until = max(self.held_until, seen.asked_at + self.timeout_s)
            return [PersistPromotion(0)] if self.by_word else []
        if holder is not None and holder.term > self.term:
            return self.hear(holder)
        if seen.term > self.term:
            return self._overtaken(f"term {seen.term} has begun")
        if self.by_word:
            return self._ask_peers()  # the next renewal deposes whom the keeper names
        if holder is not None:
            return self._step_down(f"{holder.leader_id} holds the lease in term {holder.term}")
        return []

    def _step_down(self, reason: str) -> list[Effect]:
        self.role, self.why_waiting = Role.FOLLOWING, reason
        return [StepDown(reason)]

    # -- asking ----------------------------------------------------------------------------------

    def _ask(self, question: Effect, now: float) -> Effect:
        self._asking_since = now
        return question

    def _rest(self, now: float) -> None:
        self._asking_since = None
        self._next_at = now + self.timeout_s / _POLLS_PER_TIMEOUT
