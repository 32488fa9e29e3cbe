"""Sends every record to the standbys, and waits until a round may be published."""

import asyncio
from collections.abc import Callable, Sequence

from decoupled_diloco.settings import RunSettings
from synchronizer_server.core.handover import Stall
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.election.leadership import Leadership
from synchronizer_server.fragments.commits import Persisted
from synchronizer_server.membership.lease_base import LeaseStore
from synchronizer_server.replication.commit_barrier import CommitBarrier
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.identity import Copies, StoreIdentity

_NOTICES_PER_TIMEOUT = 4


class Replicas:
    """Replication of one term.

    Args:
        settings: settings of the run.
        leadership: the election, which this process has won.
        lease_store: stores the in-sync set.
        key: the run's key, which standbys must hold.
        identity: of our own store.
        store_runner: writes to that store.
        runner: encodes tensors.
        clock: monotonic seconds.
        refusals: records refused calls.
        shard_addresses: the leader's shards, if it has any.
        drops_slow: whether a standby that slows the rounds leaves the in-sync set.
    """

    def __init__(
        self,
        settings: RunSettings,
        *,
        leadership: Leadership,
        lease_store: LeaseStore,
        key: bytes,
        identity: StoreIdentity,
        store_runner: Runner,
        runner: Runner,
        clock: Callable[[], float],
        refusals: Refusals,
        shard_addresses: Sequence[str] = (),
        drops_slow: bool = False,
    ) -> None:
        self._settings = settings
        self._leadership = leadership
        self._term = leadership.claim().term
        self._identity = identity
        self._store_runner = store_runner
        self.core = ReplicationCore(
            mode=settings.replication,
            store_id=identity.store_id,
            ack_timeout_s=settings.lease_timeout_s,
            drops_slow=drops_slow,
            position=-1,
            published=-1,
        )
        self.barrier = CommitBarrier(
            self.core,
            leadership=leadership,
            lease_store=lease_store,
            clock=clock,
            notify=self._notify,
            keep_copies=self._keep_copies,
        )
        self.leader = ReplicationLeader(
            leadership.claim(),
            settings,
            events=self.barrier,
            heard=leadership.on_claim,
            key=key,
            runner=runner,
            refusals=refusals,
            shard_addresses=shard_addresses,
        )

    @property
    def can_hand_over(self) -> bool:
        """Whether a standby would be elected if this leader stepped down, which needs Redis."""
        return self.core.has_successor and self._leadership.holds()

    def start(self, description: RunDescription, first: Persisted) -> None:
        """Initializes from the first record of the term, with all its fragments."""
        self.leader.describe(description)
        self.core.position = self.core.published = first.record.global_step
        self.leader.send(first)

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
        release = await self.barrier.released(persisted.record.global_step)
        return release.acked

    async def _keep_copies(self, store_ids: frozenset[str]) -> None:
        """Lets a later survey tell that a round which these stores lack was never published."""
        if store_ids != self._identity.copies.of_term(self._term):
            copies = Copies(self._term, store_ids)
            await self._store_runner.submit(lambda: self._identity.set_copies(copies))

    async def run(self) -> None:
        """Runs the commit barrier and sends periodic notices to standbys, until cancelled."""
        barrier = asyncio.ensure_future(self.barrier.run())
        try:
            while True:
                # A standby that receives nothing for a lease timeout assumes that the leader died.
                self._notify_all()
                await asyncio.sleep(self._settings.lease_timeout_s / _NOTICES_PER_TIMEOUT)
        finally:
            barrier.cancel()

    @property
    def lease_seconds(self) -> float:
        """The remaining time of the leader lease, seconds."""
        return self._leadership.lease_seconds()

    @property
    def lease_store_answers(self) -> bool:
        """False while the lease store does not answer."""
        return self._leadership.lease_store_answers

    @property
    def forced_promotion(self) -> str:
        """Describes an unconfirmed forced promotion; empty if this process leads by the lease."""
        if not self._leadership.core.is_forced:
            return ""
        waits = "has not confirmed it yet" if self.lease_store_answers else "does not answer"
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

    def _notify(self, standby_id: str, is_in: bool) -> None:
        self.leader.notify_state(standby_id, is_in)
