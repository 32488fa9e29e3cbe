"""A process that does not lead: keeps its store equal to the leader's, ready to take over."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import ours
from decoupled_diloco.rpc.wire import held_to
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import admin_pb2 as pb
from synchronizer_server.core.election import Role
from synchronizer_server.node.assembly import Outside
from synchronizer_server.node.election_setup import Election
from synchronizer_server.replication.follower import Follower
from synchronizer_server.settings import ServerSettings

logger = logging.getLogger(__name__)

_RETRIES_PER_TIMEOUT: Final = 8


class StandbyCopy:
    """Follows whoever leads, for as long as it is run.

    Args:
        run: settings of the run.
        settings: settings of this process.
        outside: the world.
        election: our part in it.
    """

    def __init__(
        self, run: RunSettings, settings: ServerSettings, outside: Outside, election: Election
    ) -> None:
        self._run = run
        self._outside = outside
        self._election = election
        self._says = ChangeLogger(logger)
        self._follower = self._new_follower()
        self._following: asyncio.Future[None] | None = None
        self._bidding = False
        self._last_seen_at: float | None = None
        election.leadership.before_acquire = self._before_acquire

    async def run(self) -> None:
        """Follows until cancelled; afterwards nothing is written or acknowledged any more.

        Raises:
            DilocoError: what our store cannot be read for; STORE_REMOVED: whoever starts this
                process anew gets a store that can be filled.
        """
        self._follower = self._new_follower()
        self._bidding = False
        await self._follower.load()
        await self._outside.store_runner.submit(self._outside.record_settings)
        try:
            while True:
                await self._follow_leader()
        finally:
            await self._stop()
            self._election.leadership.core.replica.leader_seen_at = None

    async def _follow_leader(self) -> None:
        leadership = self._election.leadership
        address = leadership.leader_address()
        if not address or self._bidding:
            self._bidding = False
            await leadership.changed()
            return
        claim = leadership.claim_of_begun(self._follower.highest_term)
        following = asyncio.ensure_future(self._follower.follow(address, claim))
        self._following = following
        await asyncio.wait((following,))
        if not following.cancelled() and (error := following.exception()) is not None:
            if not isinstance(error, DilocoError) or error.reason is Reason.STORE_REMOVED:
                raise error
            self._says.log("replication", str(error.reason), error.message)
        await asyncio.sleep(self._run.lease_timeout_s / _RETRIES_PER_TIMEOUT)

    async def _before_acquire(self) -> None:
        """A bid ends our part in the leader's term: what we acknowledged is ours, and no more."""
        self._bidding = True
        await self._stop()

    async def _stop(self) -> None:
        if self._following is not None:
            self._following.cancel()
            with contextlib.suppress(asyncio.CancelledError, DilocoError):
                await self._following
            self._following = None
        # A record that was being written may still become part of what we take over.
        await self._outside.store_runner.submit(lambda: None)
        self._changed()

    # -- what is known of the copy ---------------------------------------------------------------

    def _new_follower(self) -> Follower:
        return Follower(
            self._outside.store,
            self._outside.store_runner,
            self._run,
            standby_id=self._election.identity.store_id,
            heard=self._election.leadership.heard,
            key=self._election.key,
            security=self._outside.security,
            on_change=self._changed,
            opener=self._outside.opener,
        )

    def _changed(self) -> None:
        follower, identity = self._follower, self._election.identity
        replica = self._election.leadership.core.replica
        replica.begun_term = max(replica.begun_term, follower.highest_term)
        if follower.persisted is not None:
            replica.may_lead = True
            replica.position = follower.persisted
        if follower.streaming:
            replica.leader_seen_at = self._last_seen_at = self._outside.clock()
            if follower.in_sync != identity.in_sync:
                in_sync = follower.in_sync
                self._outside.store_runner.submit(lambda: self._keep(in_sync))
            replica.in_sync = follower.in_sync
            self._says.log("replication", "in sync" if follower.in_sync else "catching up")
        else:
            replica.leader_seen_at = None
            replica.in_sync = identity.in_sync

    def _keep(self, in_sync: bool) -> None:
        """In the runner; what fails is tried again with the leader's next word."""
        try:
            self._election.identity.set_in_sync(in_sync)
        except DilocoError as error:
            self._says.log("identity", str(error.reason), error.message, level=logging.WARNING)
        else:
            self._says.forget("identity")

    @property
    def position(self) -> tuple[int, int]:
        """Term and global step of the newest complete cut; (0, 0) for none."""
        return self._follower.persisted or (0, 0)

    @property
    def was_in_sync(self) -> bool:
        """Whether that cut was all that was published when the leader was last heard."""
        return self._election.identity.in_sync

    def silent_s(self) -> float | None:
        """Seconds since the leader was last heard; None where it was not in this process."""
        return None if self._last_seen_at is None else self._outside.clock() - self._last_seen_at

    def tokens_merged(self) -> Mapping[str, int]:
        """Tokens of each learner that are merged in the newest complete cut."""
        record = self._follower.record
        return {} if record is None else record.tokens_merged_by_learner

    @property
    def why_not_ready(self) -> str:
        """Why this process could not take over now, or would lose rounds; empty where it could."""
        if not self._follower.streaming:
            return self._election.leadership.core.why_waiting or "follows nobody yet"
        if self._follower.in_sync or self._run.replication == "off":
            return ""
        return "its store is not in sync with the leader's yet"

    def status(self) -> pb.GetStatusResponse:
        """Status of a process that does not lead."""
        leadership = self._election.leadership
        claim, record = leadership.highest_claim, self._follower.record
        term, global_step = self.position
        is_following = leadership.core.role is Role.FOLLOWING
        return pb.GetStatusResponse(
            run_id=self._run.run_id,
            claim=None if claim is None else claim.to_proto(),
            state="following",
            role="following",
            global_step=global_step,
            record_term=term,
            total_global_steps=self._run.total_global_steps,
            quorum=self._run.quorum,
            waits=[
                pb.Wait(
                    subject="leadership",
                    reason="following" if is_following else "beginning",
                    detail=leadership.core.why_waiting,
                )
            ],
            versions=held_to(dict(enumerate(record.versions))) if record is not None else [],
            newest_protocol_version=ours().newest_on_wire,
        )
