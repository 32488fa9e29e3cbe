"""Sends every record to the standbys, and waits until a round may be published."""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Sequence
from functools import partial

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.tasks import is_set_within
from synchronizer_server.core import replication
from synchronizer_server.core.events import RoundHeld
from synchronizer_server.core.handover import Stall
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.election.leadership import Election
from synchronizer_server.membership.redis_lease import LeaseView
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Persisted
from synchronizer_server.store.identity import Copies

logger = logging.getLogger(__name__)

_NOTICES_PER_TIMEOUT = 4


class Replicas:
    """Replication of one term. It drives the `ReplicationCore`, which decides when to publish.

    Args:
        election: this process has won it. Its lease store keeps the in-sync set.
        store_runner: writes to our own store.
        clock: monotonic seconds.
        shard_addresses: the leader's shards, if it has any.
        drops_slow: whether a standby that slows the rounds leaves the in-sync set.

    Attributes:
        on_hold: called when the barrier begins or ceases to hold a round back.
        is_ending: whether the run is ending, in which case losing a standby is no warning.
    """

    def __init__(
        self,
        settings: RunSettings,
        election: Election,
        *,
        store_runner: Runner,
        clock: Callable[[], float],
        refusals: Refusals,
        shard_addresses: Sequence[str] = (),
        drops_slow: bool = False,
    ) -> None:
        self.election = election
        self.leadership = leadership = election.leadership
        self._claim = leadership.claim()
        self._store_runner = store_runner
        self._clock = clock
        self.core = core = ReplicationCore(
            mode=settings.replication,
            store_id=election.identity.store_id,
            ack_timeout_s=settings.lease_timeout_s,
            drops_slow=drops_slow,
            position=-1,
            published=-1,
        )
        self.leader = ReplicationLeader(
            self._claim,
            settings,
            events=self,
            heard=leadership.on_claim,
            key=leadership.candidate.key,
            runner=election.runner,
            refusals=refusals,
            shard_addresses=shard_addresses,
        )
        self.on_hold: Callable[[RoundHeld], object] = lambda _: None
        self.is_ending: Callable[[], bool] = lambda: False
        self._changed = asyncio.Event()
        self._released: asyncio.Future[replication.Release] | None = None
        self._writes: set[asyncio.Task[None]] = set()
        leadership.replication = core
        leadership.on_lease = self._on_lease

    @property
    def can_hand_over(self) -> bool:
        """Whether a standby would be elected if this leader stepped down, which needs Redis."""
        return self.core.has_successor and self.leadership.holds()

    def start(self, description: RunDescription, first: Persisted) -> None:
        """Initializes from the first record of the term, with all its fragments."""
        self.leader.describe(description)
        self.core.position = self.core.published = first.record.global_step
        self.leader.send(first)

    async def begin(self) -> None:
        """Waits until the contents of the local store may be served in the new term.

        Raises:
            DilocoError: NOT_LEADING if the leader lease is lost first.
        """
        self._tell(self.core.begin)
        try:
            while not self.core.begun:
                await self._pass()
                self._check_leads()
                why = f"term {self._claim.term} {self.core.why_not_begun}"
                if self.core.should_step_down(lease_held=self._held()):  # Another may lead.
                    raise DilocoError(Reason.NOT_LEADING, f"the lease ran out: {why}")
                if self.core.why_not_begun:
                    self.leadership.report_wait(why)
            self._check_leads()
        except BaseException:
            self._cancel_writes()
            raise

    def _check_leads(self) -> None:
        if not self.leadership.core.leads(self._claim.term):
            raise DilocoError(
                Reason.NOT_LEADING, f"term {self._claim.term} was over before it began"
            )

    async def publishable(self, persisted: Persisted, round_s: float) -> bool:
        """Sends a record that is persisted here, and waits until it may be published.

        Args:
            persisted: the record.
            round_s: the planned time between two rounds, seconds; 0 while it is unknown.

        Returns:
            Whether another process has persisted it.
        """
        self.core.round_s = round_s
        self.leader.send(persisted)
        global_step = persisted.record.global_step
        assert self._released is None, "rounds commit one after the other"
        self._released = asyncio.get_running_loop().create_future()
        self._tell(self.core.on_persisted, global_step)
        try:
            with contextlib.suppress(DilocoError):  # Only a store that leaves must be recorded.
                await self._keep_copies()
            release = await self._released
        finally:
            self._released = None
        while True:
            try:
                await self._keep_copies()
            except DilocoError as error:
                logger.warning("global step %d waits for the store: %s", global_step, error.message)
                await asyncio.sleep(self.core.ack_timeout_s)
            else:
                return release.acked

    async def _keep_copies(self) -> None:
        """Lets a later survey tell that a round which the in-sync stores lack was not published."""
        identity = self.election.identity
        copies = Copies(self._claim.term, self.core.copies)
        if copies.store_ids != identity.copies.of_term(copies.term):
            await self._store_runner.submit(lambda: identity.set_copies(copies))

    async def run(self) -> None:
        """Advances the core over time, and sends periodic notices to standbys, until cancelled."""
        advancing = asyncio.ensure_future(self._advance())
        try:
            while True:
                # A standby that receives nothing for a lease timeout assumes that the leader died.
                self._notify_all()
                await asyncio.sleep(self.core.ack_timeout_s / _NOTICES_PER_TIMEOUT)
        finally:
            advancing.cancel()

    async def _advance(self) -> None:
        try:
            while True:
                await self._pass()
        finally:
            self._cancel_writes()

    async def _pass(self) -> None:
        """Advances the core, then waits for a change or for the next deadline."""
        self._tell(self.core.advance)
        now = self._clock()
        ends = self.leadership.core.held_until
        times = [self.core.wake_at(now), ends if ends > now else None]
        delay_s = min((max(at - now, 0.001) for at in times if at is not None), default=None)
        await is_set_within(self._changed, delay_s)

    def _cancel_writes(self) -> None:
        for task in self._writes:
            task.cancel()

    @property
    def forced_promotion(self) -> str:
        """Describes an unconfirmed forced promotion; empty if this process leads by the lease."""
        if not self.leadership.core.is_forced:
            return ""
        answers = self.leadership.lease_store_answers
        waits = "has not confirmed it yet" if answers else "does not answer"
        return f"leading by forced promotion; Redis {waits}"

    def announce(self, stall: Stall | None) -> None:
        """Tells the standbys of a stall at once, which asks whether they can lead."""
        self.core.is_stalled = stall is not None
        self.leader.num_callers_needed = None if stall is None else stall.num_callers_needed
        if stall is not None:
            self._notify_all()

    def _notify_all(self) -> None:
        for standby_id, is_in in self.core.notified.items():
            self.leader.notify_state(standby_id, is_in)

    def impaired(self, cause: str, *, is_impaired: bool) -> None:
        """See `ReplicationCore.on_impaired`."""
        self._tell(partial(self.core.on_impaired, cause, is_impaired=is_impaired))

    # -- from the replication streams ------------------------------------------------------------

    def connected(self, standby_id: str) -> None:
        """Records that a standby's stream opened."""
        self._tell(self.core.on_connected, standby_id)

    def acked(self, standby_id: str, term: int, global_step: int) -> None:
        """Records that a standby has persisted up to a round. Acks of other terms are ignored."""
        if term == self._claim.term:
            self._tell(self.core.on_acked, standby_id, global_step)

    def progressed(self, standby_id: str, received_bytes: int) -> None:
        """Records that a standby is still receiving or persisting a record."""
        self.core.on_progressed(standby_id, received_bytes, now=self._clock())

    def answered(self, standby_id: str, *, offers_to_lead: bool) -> None:
        """Records a standby's answer to a notice of our stall."""
        self.core.on_answered(standby_id, offers_to_lead=offers_to_lead, now=self._clock())

    def lost(self, standby_id: str) -> None:
        """Records that a standby's stream ended."""
        level = logging.INFO if self.is_ending() else logging.WARNING
        logger.log(level, "standby %s has disconnected", standby_id)
        self._tell(self.core.on_lost, standby_id)

    # -- effects ---------------------------------------------------------------------------------

    def _on_lease(self, view: LeaseView | None) -> None:
        if view is not None:
            self.core.on_stored_in_sync(view.in_sync)
        self._tell(self.core.advance)

    def _held(self) -> bool:
        """Whether this process may publish: it holds the leader lease or was promoted by force."""
        self.core.is_forced = self.leadership.core.is_forced
        return self.leadership.core.may_publish(self._clock())

    def _tell(self, event: Callable[..., list[replication.Effect]], *args: object) -> None:
        """Gives the core an event, with the lease's state and the time, and obeys its effects."""
        for effect in event(*args, lease_held=self._held(), now=self._clock()):
            match effect:
                case replication.WriteInSync():
                    task = asyncio.get_running_loop().create_task(self._write(effect))
                    self._writes.add(task)
                    task.add_done_callback(self._writes.discard)
                case replication.NotifyStandby():
                    self.leader.notify_state(effect.standby_id, effect.in_sync)
                    state = "in sync" if effect.in_sync else "not in sync"
                    logger.info("standby %s is %s", effect.standby_id, state)
                case RoundHeld():
                    self.on_hold(effect)
                case replication.Release():
                    if self._released is not None and not self._released.done():
                        self._released.set_result(effect)
        self._changed.set()
        self._changed = asyncio.Event()

    async def _write(self, effect: replication.WriteInSync) -> None:
        answer: bool | None
        try:
            answer = await self.leadership.lease_store.set_in_sync(
                self._claim, effect.standby_ids, revision=effect.revision
            )
        except DilocoError as error:
            logger.debug("could not write the in-sync set to Redis: %s", error.message)
            answer = None
        self._tell(self.core.on_written, effect.standby_ids, answer)
