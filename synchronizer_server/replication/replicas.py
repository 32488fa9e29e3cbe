"""Sends every record to the standbys, and waits until a round may be published."""

import asyncio
from collections.abc import Callable, Sequence

from decoupled_diloco.settings import RunSettings
from synchronizer_server.core.handover import Stall
from synchronizer_server.core.replication import ReplicationCore
from synchronizer_server.election.leadership import Election
from synchronizer_server.replication.commit_barrier import CommitBarrier
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.runner import Runner
from synchronizer_server.store.base import RunDescription
from synchronizer_server.store.cut import Persisted

_NOTICES_PER_TIMEOUT = 4


class Replicas:
    """Replication of one term.

    Args:
        election: this process has won it.
        store_runner: writes to our own store.
        clock: monotonic seconds.
        shard_addresses: the leader's shards, if it has any.
        drops_slow: whether a standby that slows the rounds leaves the in-sync set.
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
        self._settings = settings
        self.election = election
        self.leadership = leadership = election.leadership
        self.core = ReplicationCore(
            mode=settings.replication,
            store_id=election.identity.store_id,
            ack_timeout_s=settings.lease_timeout_s,
            drops_slow=drops_slow,
            position=-1,
            published=-1,
        )
        self.barrier = CommitBarrier(self.core, election, store_runner, clock, self._notify)
        self.leader = ReplicationLeader(
            leadership.claim(),
            settings,
            events=self.barrier,
            heard=leadership.on_claim,
            key=leadership.candidate.key,
            runner=election.runner,
            refusals=refusals,
            shard_addresses=shard_addresses,
        )

    @property
    def can_hand_over(self) -> bool:
        """Whether a standby would be elected if this leader stepped down, which needs Redis."""
        return self.core.has_successor and self.leadership.holds()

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

    def _notify(self, standby_id: str, is_in: bool) -> None:
        self.leader.notify_state(standby_id, is_in)
