"""The standby role: keeps this store equal to the leader's, ready for a failover.

The role loop calls `StandbyCopy.run` whenever the process does not lead. It loads the store, then
follows whichever leader the election knows, and reconnects after every error. Each change of the
store or the stream is passed to the election core, which decides from it whether to lead. Before
the core asks for the lease, the stream is closed, so that the old leader gets no further
acknowledgement. After a grant, `run` is canceled, and `hand_over` gives its states to the new term.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import grpc

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import ours
from decoupled_diloco.rpc.channel import ADMIN_DEADLINE_S, MAX_LISTING_MESSAGE_BYTES
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.rpc.wire import held_to, run_request
from decoupled_diloco.settings import AUTOMATIC, RunSettings
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from synchronizer_server.core.election import NO_RECORD, Role
from synchronizer_server.core.forks import with_term_end
from synchronizer_server.core.health.verdict import (
    PATIENCE_S,
    State,
    Verdict,
    judge_store,
    write_limit_s,
)
from synchronizer_server.core.snapshot_series import SnapshotSchedule
from synchronizer_server.election.leadership import Election
from synchronizer_server.leader.dependencies import Resources
from synchronizer_server.node.assembly import Loaded
from synchronizer_server.node.handover import Offers
from synchronizer_server.replication.follower import Follower
from synchronizer_server.replication.fragments import ShardedStandbyFragments, StandbyFragments
from synchronizer_server.runner import Runner
from synchronizer_server.shards.group import shard_statuses
from synchronizer_server.store.cut import Cut
from synchronizer_server.store.snapshots import DiskSnapshots

logger = logging.getLogger(__name__)

SNAPSHOT_POLL_S: Final = 1.0
_RETRIES_PER_TIMEOUT: Final = 8


class StandbyCopy:
    """Replicates from the current leader, whichever process that is.

    Args:
        run: settings of the run.

    Attributes:
        offers: decides whether to offer to replace a stalled leader.
        was_in_sync: whether the store held every published round when this process last saw a
            leader, or led. False if it has done neither.
    """

    def __init__(self, run: RunSettings, resources: Resources, election: Election) -> None:
        self._run = run
        self._resources = resources
        self._election = election
        self._changes = ChangeLogger(logger)
        self.offers = Offers(election, resources.store_runner, resources.clock)
        self._follower = self._new_follower()
        self._following: asyncio.Future[None] | None = None
        self._is_acquiring = False
        self._last_seen_at: float | None = None
        self.was_in_sync = False
        election.leadership.before_acquire = self._before_acquire

    async def run(self) -> None:
        """Follows until cancelled. Nothing is written or acknowledged afterwards.

        Raises:
            DilocoError: if the store cannot be read, or STORE_REMOVED. Restarting the process after
                STORE_REMOVED creates an empty store that the leader can fill.
        """
        self._follower = self._new_follower()
        self._is_acquiring = False
        self._resources.collect_garbage()
        await self._follower.load()
        await self._resources.store_runner.submit(self._resources.record_settings)
        core = self._election.leadership.core
        core.replica.is_loaded = True
        core.replica.is_intact |= self._resources.store.syncs_every_round
        try:
            await self._follower.fragments.serve(self._follower, self._follow)
        finally:
            # Our term adds rounds that the follower never sees, so its position is outdated.
            core.replica.is_loaded = False

    async def _follow(self) -> None:
        try:
            while True:
                await self._follow_leader()
        finally:
            await self._stop()
            self._election.leadership.core.replica.leader_seen_at = None

    async def _follow_leader(self) -> None:
        leadership = self._election.leadership
        address = leadership.leader_address()
        if not address or self._is_acquiring:
            self._is_acquiring = False
            await leadership.changed()
            return
        if self._following is not None:
            self._following = None  # its error refers to the records that were in flight
            self._resources.collect_garbage()
        claim = leadership.claim_of_begun(self._follower.highest_term)
        following = self._following = asyncio.ensure_future(self._follower.follow(address, claim))
        await asyncio.wait((following,))
        if not following.cancelled() and (error := following.exception()) is not None:
            if not isinstance(error, DilocoError) or error.reason is Reason.STORE_REMOVED:
                raise error
            self._changes.log("replication", str(error.reason), error.message)
            if error.reason is Reason.CONFIG_CONFLICT:
                await self._report_settings_of(address)
        await asyncio.sleep(self._run.lease_timeout_s / _RETRIES_PER_TIMEOUT)

    async def _report_settings_of(self, address: str) -> None:
        """Passes a leader's settings to ``on_other_settings``. The next conflict repeats this."""
        resources = self._resources
        if resources.on_other_settings is None:
            return
        channel = resources.opener(
            address, "replication", resources.security, receive_bytes=MAX_LISTING_MESSAGE_BYTES
        )
        try:
            run = await AdminServiceStub(channel).GetRun(run_request(), timeout=ADMIN_DEADLINE_S)
            settings = settings_from_proto(run.settings)
        except grpc.aio.AioRpcError, DilocoError:
            return
        finally:
            await channel.close()
        resources.on_other_settings(settings)

    async def _before_acquire(self) -> None:
        """Stops following, so that nothing is acknowledged after the lease is requested."""
        self._is_acquiring = True
        await self._stop()

    async def _stop(self) -> None:
        if self._following is not None:
            self._following.cancel()
            with contextlib.suppress(asyncio.CancelledError, DilocoError):
                await self._following
            self._following = None
        # Wait for a record that is being written: the next term may start from it.
        await self._resources.store_runner.submit(lambda: None)
        self._changed()

    def on_term_served(self) -> None:
        """Records that this store defines the run from now on."""
        self.was_in_sync = True
        self._election.leadership.core.replica.is_intact = True

    def hand_over(self) -> Loaded | None:
        """Returns the state from which a term begins; see `Follower.hand_over`."""
        loaded = self._follower.hand_over()
        return None if loaded is None else (with_term_end(loaded[0]), loaded[1])

    # -- state of the replica --------------------------------------------------------------------

    def _new_follower(self) -> Follower:
        fragments = StandbyFragments()
        if (shards := self._resources.shards) is not None:
            fragments = ShardedStandbyFragments(shards, self._run, self._set_shards_problem)
        return Follower(
            self._resources.store,
            self._resources.store_runner,
            self._run,
            standby_id=self._election.identity.store_id,
            heard=self._election.leadership.on_claim,
            key=self._election.leadership.candidate.key,
            address=self._election.leadership.candidate.address,
            security=self._resources.security,
            on_change=self._changed,
            on_notice=self.offers.on_notice,
            opener=self._resources.opener,
            fragments=fragments,
        )

    def _set_shards_problem(self, problem: str) -> None:
        self._election.leadership.core.replica.shards_problem = problem

    def _changed(self) -> None:
        follower = self._follower
        core = self._election.leadership.core
        if follower.streaming:
            self._last_seen_at = self._resources.clock()
            self.was_in_sync = follower.in_sync
            self._changes.log("replication", "in sync" if follower.in_sync else "catching up")
        persisted = follower.persisted
        self.offers.relief.on_stored(self.position[1])
        core.replica.begun_term = max(core.replica.begun_term, follower.highest_term)
        core.replica.position = persisted or core.replica.position
        core.replica.may_lead = persisted is not None or core.replica.may_lead
        core.replica.leader_seen_at = self._last_seen_at if follower.streaming else None
        core.replica.is_intact |= follower.has_caught_up

    @property
    def position(self) -> tuple[int, int]:
        """Term and global step of the newest complete cut."""
        return self._follower.persisted or NO_RECORD

    @property
    def leader_page_port(self) -> int:
        """The port of the status page of the leader that is followed; 0 if it is unknown."""
        return self._follower.notice.page_port if self._follower.streaming else 0

    def silent_s(self) -> float | None:
        """Returns the seconds since the leader was last seen; None if it never was."""
        return None if self._last_seen_at is None else self._resources.clock() - self._last_seen_at

    def tokens_merged(self) -> Mapping[str, int]:
        """Returns the merged tokens of each learner in the newest complete cut."""
        record = self._follower.record
        return {} if record is None else record.tokens_merged_by_learner

    @property
    def why_not_ready(self) -> str:
        """Why this process cannot take over without losing rounds; empty if it can."""
        if problem := self._election.leadership.core.replica.shards_problem:
            return problem
        if not self._follower.streaming:
            return self._election.leadership.core.why_waiting or "follows no leader yet"
        if self._follower.in_sync or self._run.replication == "off":
            return ""
        return "its store is not in sync with the leader's yet"

    def write_limit_s(self) -> float:
        """Returns how long a write of the leader's records may take, in seconds."""
        follower = self._follower
        if not follower.streaming or follower.layout is None:
            return math.inf
        layout = follower.layout if self._resources.shards is None else None
        return write_limit_s(layout, is_whole_model=follower.record is None or not follower.in_sync)

    def status(self) -> pb.GetStatusResponse:
        """Returns the status of this process while it does not lead."""
        leadership = self._election.leadership
        claim = leadership.highest_claim
        record = self._follower.record
        term, global_step = self.position
        is_following = leadership.core.role is Role.FOLLOWING
        return pb.GetStatusResponse(
            run_id=self._run.run_id,
            claim=None if claim is None else claim.to_proto(),
            state="following",
            role="following",
            global_step=global_step,
            record_term=term,
            copied_to=sorted(self._election.identity.copies.of_term(term)),
            total_global_steps=self._run.total_global_steps,
            total_tokens=self._run.total_tokens,
            quorum=self._run.quorum,
            waits=[
                pb.Wait(
                    subject="leadership",
                    reason=leadership.core.standing if is_following else "beginning",
                    detail=leadership.core.replica.shards_problem or leadership.core.why_waiting,
                    seconds=leadership.waiting_seconds(),
                )
            ],
            versions=held_to(dict(enumerate(record.versions))) if record is not None else [],
            newest_protocol_version=ours().newest,
            shards=shard_statuses(self._resources.shards),
            health=pb.RunHealth(**self._judge()._asdict()),
        )

    def _judge(self) -> Verdict:
        """Returns the verdict of a process that does not lead, and so cannot see the run merge."""
        leadership = self._election.leadership
        core = leadership.core
        if verdict := judge_store(self._resources.store_hang(), self._follower.store_failure):
            return verdict
        if core.role is Role.LEADING:  # It has won a term, which it does not serve yet.
            return Verdict(State.STARTING, "beginning", core.why_waiting)
        if self._follower.notice.is_run_complete:
            return Verdict(State.IDLE, "complete", "the run is complete")
        silent_s = self.silent_s() if self._follower.streaming else None
        is_heard = silent_s is not None and silent_s < self._run.lease_timeout_s
        if (is_heard or leadership.sees_live_leader) and (leader := core.highest.text):
            return Verdict(State.FOLLOWING, "following", f"{leader}, and judges the run's health")
        is_new = self._follower.record is None and leadership.waiting_seconds() < PATIENCE_S
        message = f"this synchronizer knows no leader: {core.why_waiting}"
        return Verdict(State.STARTING if is_new else State.STALLED, "no_leader", message)


async def keep_standby_snapshots(
    snapshots: DiskSnapshots, followed: Callable[[], Cut | None], run: RunSettings, runner: Runner
) -> None:
    """Takes snapshots as often as a leader does. Runs until it is cancelled.

    The series lies in a standby's store, so that the leader's disk is not the only one, and holds
    the hub's state alone. A folder or URL that the synchronizers share makes it needless.

    Args:
        snapshots: those of the standby's store.
        followed: returns the store's newest cut; None unless it is in sync with a leader.
        run: settings of the run.
        runner: runs nothing that an acknowledgement waits for.
    """
    schedule = SnapshotSchedule(last := 0, time.monotonic())
    while run.snapshot_every:
        await asyncio.sleep(SNAPSHOT_POLL_S)
        if (cut := followed()) is None:
            continue
        step = cut.record.global_step
        if step < last:  # The run has gone back.
            schedule.on_begun(last := step, time.monotonic())
        is_due = step >= last + run.snapshot_every
        if run.snapshot_every == AUTOMATIC:
            is_due = schedule.is_due(step, len(cut.record.versions), time.monotonic())
        if is_due:
            schedule.on_begun(last := step, time.monotonic())
            try:
                await runner.submit(partial(snapshots.take_alone, cut, run.keep_snapshots))
            except DilocoError as error:
                logger.warning("this standby's snapshot has failed: %s", error.message)
            schedule.on_ended(time.monotonic())
