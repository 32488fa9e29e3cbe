"""Drives the lease: asks the keeper, checks signatures, and says when this process leads."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine
from dataclasses import dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core import election as lease
from synchronizer_server.core.election import SPREAD, Holder, LeaseCore, Role, Seen, why_not
from synchronizer_server.membership.lease_base import LeaseStore, LeaseView

logger = logging.getLogger(__name__)

STOPPING: Final = "the process stops"
"""The one reason for stepping down that is no fault."""

_REACHABLE: Final = "reachable"

AskPeers = Callable[[], Awaitable[Collection[lease.Peer]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Bidder:
    """How this process bids.

    Attributes:
        run_id: the run.
        leader_id: random id of this process.
        store_id: stable id of its store.
        address: where others reach it.
        key: signs claims; whoever has no key believes nobody.
        timeout_s: time-out of the lease.
        num_peers: other synchronizers that are configured.
    """

    run_id: str
    leader_id: str
    store_id: str
    address: str
    key: bytes
    timeout_s: float
    num_peers: int

    def claim(self, term: int, *, of_nobody: bool = False) -> Claim:
        """Our signed claim for a term; or that it has begun, and by whom is not known."""
        leader_id = "" if of_nobody else self.leader_id
        return Claim(run_id=self.run_id, term=term, leader_id=leader_id).signed_with(self.key)


class Leadership:
    """One process's part in the election.

    Args:
        bidder: who bids.
        keeper: keeps the lease.
        ask_peers: asks the other synchronizers where they stand.
        clock: monotonic seconds.
        word_term: term of an operator's word that was kept; 0 for none.
        persist_promotion: keeps one, so that the next process on our store leads by it.
        rng: draws the term of a forced promotion; the system's generator by default.

    Attributes:
        in_sync: stores that a keeper that was emptied is told about; set by who replicates,
            for one term.
        revision: number of the newest word about them in this term; set likewise.
        before_acquire: called before every bid; afterwards nothing may be acknowledged to a leader.
        on_lease: called with every answer while leading; None where the keeper gave none.
        num_bad_claims: claims that were not signed by a holder of the key.
    """

    def __init__(
        self,
        bidder: Bidder,
        *,
        lease_store: LeaseStore,
        ask_peers: AskPeers,
        clock: Callable[[], float],
        forced_term: int = 0,
        persist_promotion: Callable[[int], Awaitable[None]] | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self._rng = rng or random.SystemRandom()
        self._bidder = bidder
        self._lease_store = lease_store
        self._ask_peers = ask_peers
        self._clock = clock
        self.core = LeaseCore(
            store_id=bidder.store_id,
            leader_id=bidder.leader_id,
            timeout_s=bidder.timeout_s,
            num_peers=bidder.num_peers,
            now=clock(),
            forced_term=forced_term,
        )
        self._persist_promotion = persist_promotion or _nothing
        self._words = asyncio.Lock()
        self._word_failure: DilocoError | None = None
        self.in_sync: Callable[[], Collection[str]]
        self.revision: Callable[[], int]
        self.on_lease: Callable[[LeaseView | None], None]
        self._forget_standbys()
        self.before_acquire: Callable[[], Awaitable[None]] = _nothing
        self.num_bad_claims = 0
        self.highest_claim: Claim | None = None
        self._addresses: dict[str, str] = {}
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._says = ChangeLogger(logger)

    # -- for the role loop -----------------------------------------------------------------------

    async def run(self) -> None:
        """Ticks the core; runs until cancelled."""
        try:
            while True:
                self._do(self.core.tick(self._clock()))
                delay = max(self.core.wake_at() - self._clock(), 0.001)
                changed = self._changed
                # Not wait_for, which in Python 3.11 may swallow a cancellation.
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(delay):
                        await changed.wait()
        finally:
            for task in self._tasks:
                task.cancel()

    async def until(self, role: Role) -> None:
        """Waits until this process has that role."""
        while self.core.role is not role:
            await self._changed.wait()

    def lease_seconds(self) -> float:
        """How long the lease is ours still, seconds."""
        return max(self.core.held_until - self._clock(), 0.0) if self.holds() else 0.0

    @property
    def lease_store_answers(self) -> bool:
        """False while the keeper of the lease does not answer."""
        return self._says.reason("keeper") in {None, _REACHABLE}

    def cannot_begin(self, reason: str) -> None:
        """The term that was won could not be begun; what follows is `give_up`."""
        self.core.stand_back(reason, self._clock())

    def waits(self, why: str) -> None:
        """Says why the term that was won is not served yet."""
        self.core.why_waiting = why
        self._says.log("leadership", why, level=logging.WARNING)

    async def changed(self) -> None:
        """Waits until anything about leadership was heard or decided."""
        await self._changed.wait()

    def holds(self) -> bool:
        """Whether the lease is ours for sure."""
        return self.core.holds(self._clock())

    def may_publish(self) -> bool:
        """Whether nobody else can lead: by the lease, or on an operator's word."""
        return self.core.may_publish(self._clock())

    def claim(self) -> Claim:
        """Our claim, while we lead."""
        return self._bidder.claim(self.core.term)

    def known_claim(self) -> Claim | None:
        """The claim of who leads as far as we know; None for nobody."""
        return self.claim() if self.core.may_announce else self.highest_claim

    def begun(self) -> None:
        """The term that is led has begun in our store, and is served from now on."""
        self.core.on_promoted_term_begun()
        if self.core.may_announce:
            self.heard(self.claim())

    async def why_not_promoted(self, *, has_cut: bool) -> tuple[Reason, str] | None:
        """Asks keeper and peers now; see `word.why_not`."""
        peers, seen = await asyncio.gather(self._ask_peers(), self._look())
        return why_not(self.core, seen, peers, self._clock(), has_cut=has_cut)

    async def _look(self) -> Seen | None:
        try:
            return self._seen(await self._lease_store.read(), self._clock())
        except DilocoError:
            return None

    async def promote(self) -> None:
        """Leads on an operator's word; who leads without the lease has ended its term first.

        Raises:
            DilocoError: NOT_LEADING where a later term was heard of meanwhile; why the word cannot
                be kept.
        """
        self._word_failure = None
        self._do(self.core.force_promotion(self._rng.randrange(SPREAD)))
        while self.core.word.wanted:
            await self._changed.wait()
        if self._word_failure is not None:
            raise self._word_failure
        if not self.core.by_word:
            term = 0 if self.highest_claim is None else self.highest_claim.term
            raise DilocoError(
                Reason.NOT_LEADING,
                f"term {term} was heard of meanwhile: look who leads there, see `diloco status`",
                term=term,
            )

    def withdraw_promotion(self) -> None:
        """A word that cannot be kept to is void."""
        self._do(self.core.word.void())

    def claim_of_begun(self, term: int) -> Claim | None:
        """The highest claim heard; where our store knows a later term, that it has begun.

        Whoever leads an earlier term must hear that a later one has begun, or it leads on for ever
        where the keeper was emptied: our store follows no earlier term, nor does a learner.
        """
        heard = self.highest_claim
        if term > (0 if heard is None else heard.term):
            return self._bidder.claim(term, of_nobody=True)
        return heard

    async def give_up(self, reason: str, *, forget: bool = False) -> None:
        """Steps down and gives the lease back, so that a standby need not wait."""
        if self.core.role is not Role.LEADING:
            return
        claim = self.claim()
        self._do(self.core.step_down(reason, forget=forget))
        await self._release(claim, forget=forget)

    async def _release(self, claim: Claim, *, forget: bool = False) -> None:
        try:
            await self._lease_store.release(claim, forget=forget)
        except DilocoError as error:
            logger.warning("the lease runs out by itself: %s", error.message)
            return
        if forget:
            self.core.forgotten()

    def heard(self, claim: Claim, address: str = "") -> bool:
        """Takes a claim from outside; returns whether it is signed and of this run.

        An unsigned one is counted and never obeyed.
        """
        if not claim.term:
            return True
        if claim.run_id != self._bidder.run_id or not claim.is_signed_with(self._bidder.key):
            self.num_bad_claims += 1
            self._says.log(
                "claim", "BAD_CLAIM", f"{self.num_bad_claims} claims of leadership are not signed"
            )
            return False
        if claim.supersedes(self.highest_claim):
            self.highest_claim = claim
        if address:
            self._addresses[claim.leader_id] = address
        self._do(self.core.hear(self._holder(claim)))
        return True

    def leader_address(self) -> str:
        """Where the leader is reached; empty where nobody is known."""
        leader = self.core.leader
        return "" if leader is None else leader.address or self._addresses.get(leader.leader_id, "")

    def _holder(self, claim: Claim) -> Holder:
        address = self._addresses.get(claim.leader_id, "")
        return Holder(term=claim.term, leader_id=claim.leader_id, address=address)

    # -- effects ---------------------------------------------------------------------------------

    def _do(self, effects: list[lease.Effect]) -> None:
        for effect in effects:
            match effect:
                case lease.ReadLease():
                    self._spawn(self._ask(self._lease_store.read()))
                case lease.RenewLease():
                    self._spawn(self._ask(self._renew()))
                case lease.AcquireLease():
                    self._spawn(self._ask(self._acquire(effect.term)))
                case lease.AskPeers():
                    self._spawn(self._peers())
                case lease.Forget():
                    self._spawn(self._release(self._bidder.claim(effect.term), forget=True))
                case lease.PersistPromotion():
                    self._spawn(self._keep(effect.term))
                case lease.Lead():
                    word = " on an operator's word that the hub is lost" * self.core.by_word
                    logger.info("leads in term %d%s", effect.term, word)
                    if self.core.may_announce:
                        self.heard(self.claim())
                    self._wake()
                case lease.StepDown():
                    level = logging.INFO if effect.reason == STOPPING else logging.WARNING
                    logger.log(level, "leads no longer: %s", effect.reason)
                    self._forget_standbys()
                    self._wake()
        if self.core.role is Role.FOLLOWING:
            self._says.log("leadership", self.core.why_waiting)

    def _forget_standbys(self) -> None:
        """What was in sync in one term is not told to the keeper in the next."""
        self.in_sync = lambda: ()
        self.revision = lambda: 0
        self.on_lease = lambda _: None

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _keep(self, term: int) -> None:
        """One after the other: what is kept last is what was decided last."""
        async with self._words:
            try:
                if term:
                    await self.before_acquire()
                await self._persist_promotion(term)
            except DilocoError as error:
                self._says.log("word", str(error.reason), error.message, level=logging.ERROR)
                self._word_failure = error
                self._do(self.core.on_promotion_not_persisted(error.message))
            else:
                if not term and self.core.by_word:
                    logger.info("the keeper of the lease confirms term %d", self.core.term)
                self._do(self.core.on_promotion_persisted(term))
        self._wake()

    def _renew(self) -> Awaitable[LeaseView]:
        return self._lease_store.renew(
            self.claim(),
            address=self._bidder.address,
            timeout_s=self._bidder.timeout_s,
            in_sync={self._bidder.store_id, *self.in_sync()},
            revision=self.revision(),
            deposes=self.core.by_word,
        )

    async def _acquire(self, term: int) -> LeaseView:
        await self.before_acquire()
        return await self._lease_store.acquire(
            self._bidder.claim(term),
            address=self._bidder.address,
            timeout_s=self._bidder.timeout_s,
            standby_id=self._bidder.store_id,
        )

    async def _ask(self, question: Awaitable[LeaseView]) -> None:
        asked_at = self._clock()
        try:
            view = await question
        except DilocoError as error:
            self._says.log("keeper", str(error.reason), error.message, level=logging.WARNING)
            self._do(self.core.unanswered(self._clock()))
            if self.core.role is Role.LEADING:
                self.on_lease(None)
        else:
            if self._says.reason("keeper") is not None:
                self._says.log("keeper", _REACHABLE)
            self._answered(view, asked_at)
        self._wake()

    def _answered(self, view: LeaseView, asked_at: float) -> None:
        seen = self._seen(view, asked_at)
        if seen is None:
            self._do(self.core.unanswered(self._clock()))
            return
        self._do(self.core.seen(seen, self._clock()))
        if self.core.role is Role.LEADING:
            # What was in sync in a term before a word is none of the leader's business.
            is_ours = view.term >= self.core.term or not self.core.by_word
            self.on_lease(view if is_ours else None)

    def _seen(self, view: LeaseView, asked_at: float) -> Seen | None:
        """What a keeper said; None where somebody wrote what no synchronizer did."""
        if view.holder is not None and not self.heard(view.holder, view.address):
            return None
        holder = None if view.holder is None else self._holder(view.holder)
        return Seen(
            holder=holder,
            term=view.term,
            in_sync=view.in_sync,
            asked_at=asked_at,
            remaining_s=view.remaining_s,
        )

    async def _peers(self) -> None:
        self._do(self.core.peers(await self._ask_peers(), self._clock()))
        self._wake()


async def _nothing(*_: object) -> None:
    """Nobody has to be told."""
