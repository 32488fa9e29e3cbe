"""Drives the election core: calls the lease store and the peers, and verifies claims.

`Leadership.run` ticks the core for the life of the process. Each effect becomes a task, whose
answer goes back into the core and wakes the tasks that await a change. The role loop in `node.node`
waits in `until` for the role to change. Once elected, it calls `on_term_begun` when it serves the
term, and `give_up` when it cannot or must stop. Claims arrive at any time through `on_claim`.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.tasks import is_set_within
from decoupled_diloco.telemetry.logs import ChangeLogger
from synchronizer_server.core import election as lease
from synchronizer_server.core.election import Candidate, Holder, LeaseCore, LeaseReading, Role
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.membership.redis_lease import LeaseView, RedisLease
from synchronizer_server.runner import Runner
from synchronizer_server.store.identity import StoreIdentity

logger = logging.getLogger(__name__)

STOPPING: Final = "the process is stopping"
"""The only reason for stepping down that is not a fault."""

_REACHABLE: Final = "reachable"


async def _nothing(*_: object) -> None:
    """Does nothing; the default for optional hooks."""


@dataclass(eq=False)
class Leadership:
    """One process's side of the leader election.

    Args:
        candidate: this process's identity.
        ask_peers: queries them for their role and position.
        clock: monotonic seconds.
        forced_term: the persisted term of a forced promotion; 0 for none.
        persist_promotion: persists such a term, so that a restart on this store resumes it.
        rng: draws the term of a forced promotion; the system's generator if it is None.

    Attributes:
        replication: has the in-sync set, which a renewal writes to an emptied lease store. It is
            set for one term, like ``on_lease``.
        before_acquire: awaited before each attempt to acquire the lease. Nothing may be
            acknowledged to a leader afterwards.
        on_lease: called with every answer of the lease store while leading, or None for no answer.
        num_bad_claims: number of claims that were not signed with the run's key.
    """

    candidate: Candidate
    _: KW_ONLY
    lease_store: RedisLease
    peers: Sequence[str]
    ask_peers: Callable[[], Awaitable[Collection[lease.Peer]]]
    clock: Callable[[], float]
    forced_term: int = 0
    persist_promotion: Callable[[int], Awaitable[None]] = _nothing
    rng: random.Random | None = None

    def __post_init__(self) -> None:
        now = self.clock()
        self.core = LeaseCore(self.candidate, self.peers, now=now, forced_term=self.forced_term)
        self._promotion_lock = asyncio.Lock()
        self._promotion_failure: DilocoError | None = None
        self.replication: ReplicationCore | None = None
        self.on_lease: Callable[[LeaseView | None], None] = lambda _: None
        self.before_acquire: Callable[[], Awaitable[None]] = _nothing
        self.num_bad_claims = 0
        self.highest_claim: Claim | None = None
        self._addresses: dict[str, str] = {}
        self._live_term = 0
        self._waiting_since = now
        self._changed = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()
        self._changes = ChangeLogger(logger)

    # -- for the role loop -----------------------------------------------------------------------

    async def run(self) -> None:
        """Ticks the core; runs until cancelled."""
        try:
            while True:
                self._do(self.core.tick(self.clock()))
                delay = max(self.core.wake_at() - self.clock(), 0.001)
                await is_set_within(self._changed, delay)
        finally:
            for task in self._tasks:
                task.cancel()

    async def until(self, role: Role) -> None:
        """Waits until this process has that role.

        Raises:
            DilocoError: RUN_MISMATCH or STORE_LOST if another run has used the ``run_id``.
        """
        while self.core.role is not role:
            if self.core.refusal is not None:
                raise self.core.refusal
            await self._changed.wait()

    def lease_seconds(self) -> float:
        """Returns the seconds for which this process still holds the lease."""
        return max(self.core.held_until - self.clock(), 0.0) if self.holds() else 0.0

    def waiting_seconds(self) -> float:
        """Returns for how long this process has followed the current leader, or known none.

        Failed attempts to lead do not restart the count, although they change `why_waiting`.
        """
        return self.clock() - self._waiting_since

    @property
    def sees_live_leader(self) -> bool:
        """Whether the lease store's last answer named a holder of the lease."""
        return self._live_term != 0

    @property
    def lease_store_answers(self) -> bool:
        """False while the lease store does not answer."""
        return self._changes.reason("Redis") in {None, _REACHABLE}

    def report_wait(self, why: str) -> None:
        """Records and logs why the elected term is not served yet."""
        self.core.why_waiting = why
        self._changes.log("leadership", why, level=logging.WARNING)

    async def changed(self) -> None:
        """Waits for the next answer or decision in the election."""
        await self._changed.wait()

    def holds(self) -> bool:
        """Returns whether this process certainly holds the lease."""
        return self.core.holds(self.clock())

    def claim(self) -> Claim:
        """Returns this process's claim. Valid only while it leads."""
        return self._signed(self.core.term, self.candidate.leader_id)

    def _signed(self, term: int, leader_id: str) -> Claim:
        """Returns a signed claim. Without a leader, it only states that the term has begun."""
        claim = Claim(run_id=self.candidate.run_id, term=term, leader_id=leader_id)
        return claim.signed_with(self.candidate.key)

    def known_claim(self) -> Claim | None:
        """Returns the current leader's claim, or None if no leader is known."""
        return self.claim() if self.core.may_announce else self.highest_claim

    def on_term_begun(self) -> None:
        """Records that the term has begun in the store and is now served."""
        self.core.on_promoted_term_begun()
        self._set_live_term(self.core.term)
        if self.core.may_announce:
            self.on_claim(self.claim())

    async def peer_positions(self) -> list[tuple[int, int]]:
        """Returns the term and global step of the newest record of each peer that answers."""
        return [peer.position for peer in await self.ask_peers()]

    async def why_not_promoted(self, *, has_cut: bool) -> tuple[Reason, str] | None:
        """Queries the lease store and peers, and returns any reason to refuse a promotion."""
        peers, seen = await asyncio.gather(self.ask_peers(), self._read_lease())
        return self.core.promotion_refusal(seen, peers, self.clock(), has_cut=has_cut)

    async def _read_lease(self) -> LeaseReading | None:
        try:
            return self._seen(await self.lease_store.read(), self.clock())
        except DilocoError:
            return None

    async def promote(self) -> None:
        """Starts a forced term. If this process leads without the lease, call `give_up` first.

        Raises:
            DilocoError: NOT_LEADING if a later term was seen meanwhile, or the error that prevented
                persisting the promotion.
        """
        rng = self.rng or random.SystemRandom()
        self._promotion_failure = None
        self._do(self.core.force_promotion(rng.randrange(lease.SPREAD)))
        while self.core.promotion.wanted:
            await self._changed.wait()
        if self._promotion_failure is not None:
            raise self._promotion_failure
        if not self.core.is_forced:
            term = 0 if self.highest_claim is None else self.highest_claim.term
            raise DilocoError(
                Reason.NOT_LEADING,
                f"term {term} has begun meanwhile; check its leader with `diloco status`",
                term=term,
            )

    def withdraw_promotion(self) -> None:
        """Cancels a forced promotion whose term could not begin."""
        self._do(self.core.promotion.void())

    def claim_of_begun(self, term: int) -> Claim | None:
        """Returns the highest claim seen, or an anonymous claim if the store's ``term`` is later.

        Neither this store nor a learner follows an earlier term. The leader of such a term must
        learn that a later one has begun, or it would lead forever after the lease store is emptied.
        """
        highest = self.highest_claim
        if term > (0 if highest is None else highest.term):
            return self._signed(term, leader_id="")
        return highest

    async def give_up(self, reason: str) -> None:
        """Steps down and releases the lease, so that a standby need not wait for it to expire."""
        if self.core.role is not Role.LEADING:
            return
        claim = self.claim()
        self._do(self.core.step_down(reason))
        try:
            await self.lease_store.release(claim)
        except DilocoError as error:
            logger.warning(
                "cannot release the leader lease, which will expire instead: %s", error.message
            )

    def on_claim(self, claim: Claim, address: str = "") -> bool:
        """Handles a received claim, and returns whether it is signed and belongs to this run.

        Any other claim is counted and ignored.
        """
        if not claim.term:
            return True
        if claim.run_id != self.candidate.run_id or not claim.is_signed_with(self.candidate.key):
            self.num_bad_claims += 1
            self._changes.log(
                "claim", "BAD_CLAIM", f"{self.num_bad_claims} leadership claims are not signed"
            )
            return False
        if claim.supersedes(self.highest_claim):
            self.highest_claim = claim
        if address:
            self._addresses[claim.leader_id] = address
        self._do(self.core.on_claim(self._holder(claim)))
        return True

    def leader_address(self) -> str:
        """Returns the leader's address; empty if it is unknown."""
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
                    self._spawn(self._ask(self.lease_store.read()))
                case lease.RenewLease():
                    self._spawn(self._ask(self._renew()))
                case lease.AcquireLease():
                    self._spawn(self._ask(self._acquire(effect)))
                case lease.AskPeers():
                    self._spawn(self._peers())
                case lease.PersistPromotion():
                    self._spawn(self._persist_forced_term(effect.term))
                case lease.Lead():
                    how = " by forced promotion" if self.core.is_forced else ""
                    logger.info("leading in term %d%s", effect.term, how)
                    if self.core.may_announce:
                        self.on_claim(self.claim())
                    self._wake()
                case lease.StepDown():
                    level = logging.INFO if effect.reason == STOPPING else logging.WARNING
                    logger.log(level, "no longer leading: %s", effect.reason)
                    self.replication = None  # One term's in-sync set must never enter the next.
                    self.on_lease = lambda _: None
                    self._set_live_term(0)
                    self._wake()
        if self.core.role is Role.FOLLOWING:
            why = self.core.why_waiting
            level = logging.WARNING if lease.PROMOTE_COMMAND in why else logging.INFO
            self._changes.log("leadership", why, level=level)

    def _set_live_term(self, term: int) -> None:
        """Records the term whose leader is known to be alive; 0 for none."""
        if term != self._live_term:
            self._live_term = term
            self._waiting_since = self.clock()

    def _on_holder_seen(self, holder: Holder | None) -> None:
        if self.core.role is Role.FOLLOWING or self._live_term != self.core.term:
            is_other = holder is not None and holder.leader_id != self.core.leader_id
            self._set_live_term(holder.term if holder is not None and is_other else 0)

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _spawn(self, work: Coroutine[object, object, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _persist_forced_term(self, term: int) -> None:
        """Persists a forced term (0 clears it). The lock keeps writes in decision order."""
        async with self._promotion_lock:
            try:
                if term:
                    await self.before_acquire()
                await self.persist_promotion(term)
            except DilocoError as error:
                self._changes.log(
                    "promotion", str(error.reason), error.message, level=logging.ERROR
                )
                self._promotion_failure = error
                self._do(self.core.on_promotion_not_persisted(error.message))
            else:
                if not term and self.core.is_forced:
                    logger.info("Redis has confirmed the forced term %d", self.core.term)
                self._do(self.core.on_promotion_persisted(term))
        self._wake()

    def _renew(self) -> Awaitable[LeaseView]:
        replication = self.replication
        return self.lease_store.renew(
            self.claim(),
            address=self.candidate.address,
            timeout_s=self.candidate.timeout_s,
            in_sync={self.candidate.store_id, *(replication.members if replication else ())},
            revision=replication.revision if replication else 0,
            deposes=self.core.is_forced,
        )

    async def _acquire(self, request: lease.AcquireLease) -> LeaseView:
        await self.before_acquire()
        return await self.lease_store.acquire(
            self._signed(request.term, self.candidate.leader_id),
            address=self.candidate.address,
            timeout_s=self.candidate.timeout_s,
            standby_id=self.candidate.store_id,
            surveyed_term=request.surveyed_term,
        )

    async def _ask(self, question: Awaitable[LeaseView]) -> None:
        asked_at = self.clock()
        try:
            view = await question
        except DilocoError as error:
            self._changes.log("Redis", str(error.reason), error.message, level=logging.WARNING)
            self._on_holder_seen(None)
            self._do(self.core.on_no_answer(self.clock()))
            if self.core.role is Role.LEADING:
                self.on_lease(None)
        else:
            if self._changes.reason("Redis") is not None:
                self._changes.log("Redis", _REACHABLE)
            self._answered(view, asked_at)
        self._wake()

    def _answered(self, view: LeaseView, asked_at: float) -> None:
        seen = self._seen(view, asked_at)
        self._on_holder_seen(None if seen is None else seen.holder)
        if seen is None:
            self._do(self.core.on_foreign_lease(self.clock()))
            return
        self._do(self.core.on_lease_read(seen, self.clock()))
        if self.core.role is Role.LEADING:
            # The in-sync set of a term before the forced promotion does not apply to this leader.
            is_ours = view.term >= self.core.term or not self.core.is_forced
            self.on_lease(view if is_ours else None)

    def _seen(self, view: LeaseView, asked_at: float) -> LeaseReading | None:
        """Converts a view for the core. Returns None if the holder's claim is not signed."""
        if view.holder is not None and not self.on_claim(view.holder, view.address):
            return None
        return LeaseReading(
            holder=None if view.holder is None else self._holder(view.holder),
            term=view.term,
            in_sync=view.in_sync,
            asked_at=asked_at,
            remaining_s=view.remaining_s,
            uptime_s=view.uptime_s,
        )

    async def _peers(self) -> None:
        self._do(self.core.on_peers(await self.ask_peers(), self.clock()))
        self._wake()


@dataclass(frozen=True, slots=True)
class Election:
    """The resources that only a synchronizer with peers has.

    Attributes:
        identity: of this process's store.
        runner: encodes tensors for standbys.
    """

    leadership: Leadership
    identity: StoreIdentity
    runner: Runner

    @property
    def addresses(self) -> tuple[str, ...]:
        """The advertised addresses of all synchronizers, this one first."""
        return self.leadership.candidate.address, *self.leadership.peers
