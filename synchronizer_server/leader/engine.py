"""Feeds events to the core and carries out its effects.

All state here belongs to one event loop. Tensor work and storage each run in order on their own
runner, so reports and heartbeats never wait for a merge.

An `Engine` lives for one term:

1. It is built around a core that holds the stored state. `run_timer` then ticks that core.
2. The services turn each call into events for `handle`, which carries out the core's effects at
   once. Slow work, such as a merge, runs in a task from `spawn`, and ends with a further event.
3. An exception in `handle` or in such a task sets ``fatal``, because the core may be inconsistent.
4. `close` ends every stream with ``close_error``, and cancels the tasks. Calls that are still
   running see ``closed``, and must leave the store alone, because a follower may own it by then.
"""

import asyncio
import logging
import math
from collections.abc import Coroutine
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.reachability import is_set_within
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.telemetry.waits import PAUSED
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.v1.shard_pb2 import AddRange
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.fragments.auto_codecs import AutoCodecs
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPushes
from synchronizer_server.fragments.rebasing import is_previous
from synchronizer_server.fragments.updates import UpdateHistory
from synchronizer_server.leader.buffers import PublishedBuffers
from synchronizer_server.leader.curves import RunCurves
from synchronizer_server.leader.cuts import Cuts
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.leader.fine_tuning import FineTuning
from synchronizer_server.leader.fragments import Fragments
from synchronizer_server.leader.health.monitor import HealthMonitor
from synchronizer_server.leader.local_fragments import LocalFragments
from synchronizer_server.leader.meetings import Meetings
from synchronizer_server.leader.positions import DataPositions
from synchronizer_server.leader.recovery import Recoveries
from synchronizer_server.leader.round_work import RoundWork
from synchronizer_server.leader.sharded_fragments import ShardedFragments
from synchronizer_server.leader.sites.monitor import SiteMonitor
from synchronizer_server.leader.sites.routing import Sites
from synchronizer_server.leader.snapshotting import SnapshotCoordinator
from synchronizer_server.leader.streams import ReportStream
from synchronizer_server.rpc.convert import OUTCOMES
from synchronizer_server.rpc.lanes import Lanes
from synchronizer_server.rpc.limits import Outflow, StreamLimits
from synchronizer_server.rpc.stripes import StripedDonations, StripedPushes, StripedWatches
from synchronizer_server.stats.timings import Baseline, Timings
from synchronizer_server.stats.totals import Totals

logger = logging.getLogger(__name__)

_CLOSE_TRIES: Final = 5
_CLOSE_TRY_S: Final = 1.0


class Engine:
    """Runs the leader for one term.

    Args:
        layout: layout of the run; None until the first learner joins.
    """

    def __init__(self, deps: Dependencies, layout: Layout | None) -> None:
        self.deps = deps
        self.core = deps.core
        self.layout = layout
        self.pending_pushes = PendingPushes(deps.max_staged_bytes, deps.max_peer_bytes)
        self.streams: dict[str, ReportStream] = {}
        self.limits = StreamLimits(deps.refusals)
        self.limits.num_learners = deps.core.state.roster.num_around
        self.outflow = Outflow()
        self.striped_pushes = StripedPushes()
        self.striped_watches = deps.replicas.leader.stripes if deps.replicas else StripedWatches()
        self.striped_donations = StripedDonations()
        self.lanes = Lanes(self.limits)
        self.roll_backs: dict[int, asyncio.Future[Version | DilocoError]] = {}
        """By fragment, the outcome of a pending rollback, which all its requests share."""
        self.totals = Totals()
        self.timings = Timings(Baseline.of(deps.core.state))
        codecs = AutoCodecs(deps.core.state, deps.committer.num_elements)
        self.fragments: Fragments = (
            LocalFragments(deps, self.spawn, self.striped_pushes)
            if deps.shards is None
            else ShardedFragments(
                deps, deps.shards, codecs, self.handle, self.spawn, stripes=self.striped_pushes
            )
        )
        self.cuts = Cuts(deps, self.fragments, self.totals, self.spawn)
        self.sites = Sites(deps, self.fragments)
        self._site_monitor = SiteMonitor(deps, self.sites)
        self.positions = DataPositions(deps, self.spawn)
        self.fine_tuning = FineTuning(deps.core.state)
        self.meetings = Meetings(self.core.state, self.handle)
        self.rounds = RoundWork(
            deps,
            self.fragments,
            codecs,
            totals=self.totals,
            sites=self.sites,
            positions=self.positions,
            timings=self.timings,
            meetings=self.meetings,
            handle=self.handle,
        )
        self.recoveries = Recoveries(self.send_to, deps.journal)
        self.curves = RunCurves(deps, self.spawn, lambda: self.closed)
        self.snapshots = SnapshotCoordinator(
            deps,
            self.fragments,
            positions=self.positions.current,
            curves=lambda: self.curves.current,
            handle=self.handle,
            send_all=self._send_all,
            spawn=self.spawn,
        )
        self.buffers = PublishedBuffers(deps, lambda: self.closed)
        self.health = HealthMonitor(deps, self.handle)
        self.quorum_owed = False
        """Whether a write of the quorum failed, so that the membership may hold an older one."""
        self.complete = asyncio.Event()
        self.started_at = deps.clock()
        self._tasks: set[asyncio.Task[object]] = set()
        self._timer: asyncio.Event = asyncio.Event()
        self._timer_at = math.inf
        self.failure: BaseException | None = None
        """The error that stopped this engine, if any."""
        self.fatal = asyncio.Event()
        self.store_lost = asyncio.Event()
        self.closed = False
        self.close_error = DilocoError(
            Reason.DRAINING, "the synchronizer is stopping; keep training"
        )

    # -- queries ---------------------------------------------------------------------------------

    @property
    def merger(self) -> Merger:
        """Sums and merges rounds; available once the layout is known."""
        return self.deps.committer.merger

    @property
    def updates(self) -> UpdateHistory:
        """The published versions and their retained updates."""
        return self.deps.committer.updates

    def claim(self) -> types_pb2.LeadershipClaim:
        """Returns this process's leadership claim."""
        return self.deps.claim.to_proto()

    def clock_message(self) -> types_pb2.Clock:
        """Returns the leader's clock: the global step and the version vector."""
        return types_pb2.Clock(
            sender=self.deps.claim.leader_id,
            term=self.core.state.term,
            own_step=self.core.state.committed,
            known_global_steps=self.updates.global_steps,
            snapshot=self.core.snapshots.cut,
            num_tokens=self.core.state.length.num_tokens,
            is_final=self.core.state.finished,
            has_own_schedule=self.fine_tuning.has_own_schedule,
        )

    # -- events in, effects out ------------------------------------------------------------------

    def handle(self, event: ev.Event) -> list[fx.Effect]:
        """Feeds an event to the core, carries out the effects and returns them.

        An exception may leave the core inconsistent, so it stops the engine even if the caller
        catches it.
        """
        try:
            effects = self.core.handle(event, self.deps.clock())
            if (tape := self.deps.tape) is not None and (effects or tape.is_full):
                tape.observe(event, effects)
            for effect in effects:
                self._carry_out(effect)
        except Exception as error:
            self._fail(error)
            raise
        # The timer sleeps until the deadline that it last saw, so only an earlier one must wake it.
        if self.core.next_deadline < self._timer_at:
            self._timer.set()
        return effects

    async def run_timer(self) -> None:
        """Ticks the core at each of its deadlines. Runs until cancelled."""
        while True:
            at = self._timer_at = self.core.next_deadline
            self._timer.clear()
            delay = None if at == math.inf else max(at - self.deps.clock(), 0.0)
            is_woken = await is_set_within(self._timer, delay)
            if not is_woken and self.core.next_deadline <= at:  # else the deadline has moved
                self.handle(ev.Tick())

    def spawn(self, work: Coroutine[object, object, object]) -> asyncio.Task[object]:
        """Starts a background task. An exception in it stops the engine."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._finished)
        return task

    async def close(self, close_error: DilocoError | None = None) -> None:
        """Cancels the background tasks and ends all streams, with `close_error` if given.

        A library may swallow a cancellation, so tasks are cancelled repeatedly. A task that still
        runs after a few seconds is abandoned, so that the leader lease can be released.
        """
        self.closed = True
        self.close_error = close_error or self.close_error
        self.snapshots.close()
        self._end_roll_backs()
        self.deps.committer.wake_watchers()
        for stream in list(self.streams.values()):
            stream.close(self.close_error)
        self.recoveries.close_all(self.close_error)
        self.fragments.close()
        left = set(self._tasks)
        for _ in range(_CLOSE_TRIES):
            for task in left:
                task.cancel()
            if left:
                _, left = await asyncio.wait(left, timeout=_CLOSE_TRY_S)
        for task in left:
            logger.error("abandoning a task that ignores cancellation: %r", task)

    def _finished(self, task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self.failure is None:
            ours = None if isinstance(error, DilocoError) else error
            logger.critical("the synchronizer cannot continue: %s", error, exc_info=ours)
            self.failure = error
            self.fatal.set()

    def _carry_out(self, effect: fx.Effect) -> None:
        match effect:
            case fx.SendPull():
                self._send_pull(effect)
            case fx.SendSchedule():
                self._send_schedule(
                    list(self.streams.values()), effect.global_step, effect.due_fragments
                )
            case fx.SendDrain():
                drain = pb.ReportResponse(drain=pb.Drain(reason=effect.reason))
                self.send_to(effect.learner_id, effect.incarnation, drain)
            case fx.SendStop():
                stop = pb.Stop(global_step=effect.global_step, reason="the run is complete")
                self._send_all(pb.ReportResponse(stop=stop))
            case fx.AcceptPush():
                self._accept(effect)
            case fx.AnswerPush():
                self._answer(effect)
            case fx.MergeRound():
                self.spawn(self.rounds.merge(effect))
            case fx.PersistRound():
                self._persist(effect)
            case fx.PublishRound():
                self._publish(effect)
            case fx.RollBackFailed():
                self.fragments.cancel_roll_back(effect.fragment)
                self._end_roll_back(effect.fragment, DilocoError(Reason.STALE_BASE, effect.message))
            case fx.PersistSeed():
                self.spawn(self.rounds.persist_seed())
            case fx.PublishSeed():
                self.rounds.publish_seed()
            case fx.Fence() | fx.CloseStream():
                self._end_stream(effect)
            case fx.BeginSnapshot() | fx.KeepSnapshot() | fx.EndSnapshot():
                self.snapshots.carry_out(effect)
            case fx.Completed():
                self._completed(effect)
            case fx.QuarantineChanged():
                self._quarantine(effect)
            case fx.WaitChanged():
                self._log_change(effect)
            case fx.LearnerChanged():
                self._log_change(effect)
                self.health.on_learner_changed(effect)
            case fx.CountersCut():
                logger.warning("%s: %s", effect.learner_id, effect.detail)
            case fx.GrantSeed() | fx.GrantData() | fx.StagePush():
                pass  # the services read these from what `handle` returns
            case fx.AskDonor():
                self.recoveries.carry_out(effect)
                self.health.peers.on_recovery(effect.recipient_id)
            case fx.DropDonor() | fx.EndRecovery():
                self.recoveries.carry_out(effect)

    def _persist(self, effect: fx.PersistRound) -> None:
        self.curves.before_commit(effect.summary)
        self.spawn(self.rounds.persist(effect))

    def _publish(self, effect: fx.PublishRound) -> None:
        self.rounds.publish(effect, self.curves.round_loss)
        summary = effect.summary
        assert self.layout is not None, "a round needs the layout"
        self.curves.chronicler.on_layout(self.layout)
        self.curves.on_round()
        self.health.on_published(summary, self.layout)
        self._site_monitor.on_published()
        if effect.summary.fragment == 0:
            self.positions.save_soon()
        if effect.summary.rolled_back:
            self._end_roll_back(summary.fragment, self.updates.version(summary.fragment))

    def _end_roll_back(self, fragment: int, outcome: Version | DilocoError) -> None:
        if (waiting := self.roll_backs.pop(fragment, None)) is not None:
            waiting.set_result(outcome)

    def _end_roll_backs(self) -> None:
        """Fails all requests, because no further round will open."""
        for fragment in list(self.roll_backs):
            why = f"merging ended before fragment {fragment} was rolled back"
            self._end_roll_back(fragment, DilocoError(Reason.DRAINING, why))

    # -- streams ---------------------------------------------------------------------------------

    def _send_schedule(
        self, streams: list[ReportStream], global_step: int, due: tuple[int, ...]
    ) -> None:
        """Sends the fleet's schedule. A slower learner gets a longer one."""
        state = self.core.state
        is_rolling_back = bool(state.roll_backs) or any(x.rolled_back for x in state.rounds)
        schedule = partial(
            pb.Schedule,
            global_step=global_step,
            overwrites=is_rolling_back,
            paced_step=state.length.paced_step,
        )
        usual = pb.ReportResponse(
            schedule=schedule(due_fragments=due, is_lockstep=state.needs_every_learner)
        )
        for stream in streams:
            learner = state.roster.find(stream.learner_id)
            is_harmful = state.quarantine.is_held(stream.learner_id)
            if learner is None or (learner.span.planned == 1 and not is_harmful):
                self.send(stream, usual)
            else:
                own = schedule(due_fragments=learner.span.extend(due, state.num_fragments))
                own.overwrites |= is_harmful
                self.send(stream, pb.ReportResponse(schedule=own))

    def _send_all(self, message: pb.ReportResponse) -> None:
        for stream in list(self.streams.values()):
            self.send(stream, message)

    def send(self, stream: ReportStream, message: pb.ReportResponse) -> None:
        """Queues a message on a report stream."""
        if not stream.send(message):
            # Deferred, so that the core does not get an event in the middle of its effects.
            asyncio.get_running_loop().call_soon(self.stream_ended, stream)

    def open_stream(self, learner_id: str, incarnation: Incarnation) -> ReportStream:
        """Opens or replaces a learner's report stream, and queues the state of the run on it."""
        before = self.streams.pop(learner_id, None)
        if before is not None:
            before.close()
        stream = ReportStream(learner_id, incarnation)
        self.streams[learner_id] = stream
        state = self.core.state
        self.handle(ev.StreamOpened(learner_id=learner_id, incarnation=incarnation))
        if state.seeded:
            self._send_schedule([stream], state.committed, state.due_fragments())
        learner = state.roster.find(learner_id)
        if learner is not None and learner.quarantine:
            until = state.quarantine.until(learner_id)
            seconds = 0.0 if until is None else max(until - self.deps.clock(), 0.0)
            stream.send(self._quarantine_notice(learner_id, learner.quarantine, seconds))
        if state.finished:
            stop = pb.Stop(global_step=state.committed, reason="the run is complete")
            stream.send(pb.ReportResponse(stop=stop))
        return stream

    def stream_ended(self, stream: ReportStream) -> None:
        """Notifies the core that a report stream ended, unless it was replaced or ended before."""
        if not self.closed:
            self.positions.save_soon()
        # A learner that reconnects may open its new stream before the old one's end is noticed.
        if self.streams.get(stream.learner_id) is stream:
            del self.streams[stream.learner_id]
            if self.closed:
                return
            self.handle(
                ev.StreamClosed(learner_id=stream.learner_id, incarnation=stream.incarnation)
            )

    def send_to(
        self, learner_id: str, incarnation: Incarnation, message: pb.ReportResponse
    ) -> None:
        """Sends a message to one incarnation of a learner, if it is connected."""
        stream = self.streams.get(learner_id)
        if stream is not None and stream.incarnation == incarnation:
            self.send(stream, message)

    def _send_pull(self, effect: fx.SendPull) -> None:
        pull = pb.Pull(
            term=self.core.state.term, global_step=effect.global_step, fragment=effect.fragment
        )
        pull.report_preparing_after_seconds = self.deps.settings.push_floor_s / 4
        self.fragments.on_pull(effect.global_step)
        key = ev.PushKey(effect.learner_id, effect.incarnation, effect.global_step, effect.fragment)
        route = self.sites.on_pull(key)
        addresses, pull.max_parts = route or (self.fragments.addresses, self.fragments.max_parts)
        pull.shard_addresses.extend(addresses)
        pull.is_relayed = route is not None
        pull.codec = self.rounds.codecs.up(effect.learner_id, effect.fragment)
        is_fast = self.rounds.codecs.skips_zstd(effect.learner_id, pull.codec)
        pull.skips_zstd = is_fast or pull.is_relayed
        pull.chunk_bytes = self.rounds.codecs.chunk_bytes(effect.learner_id)
        self.send_to(effect.learner_id, effect.incarnation, pb.ReportResponse(pull=pull))

    def _quarantine(self, effect: fx.QuarantineChanged) -> None:
        if effect.reason:
            period = f" for {effect.seconds:.0f} s" if effect.seconds else ""
            logger.warning("%s is quarantined%s: %s", effect.learner_id, period, effect.reason)
        else:
            logger.info("%s is no longer quarantined", effect.learner_id)
        self.deps.journal.write(
            "quarantine",
            learner_id=effect.learner_id,
            incarnation=str(effect.incarnation),
            reason=effect.reason,
            seconds=effect.seconds,
        )
        stream = self.streams.get(effect.learner_id)
        if stream is not None:
            notice = self._quarantine_notice(effect.learner_id, effect.reason, effect.seconds)
            self.send(stream, notice)

    def _quarantine_notice(self, learner_id: str, reason: str, seconds: float) -> pb.ReportResponse:
        usual = self.health.peers.peer_loss_of(learner_id)
        notice = pb.Quarantine(reason=reason, seconds=seconds, usual_loss=usual)
        return pb.ReportResponse(quarantine=notice)

    def _end_stream(self, effect: fx.Fence | fx.CloseStream) -> None:
        reason = effect.reason if isinstance(effect, fx.CloseStream) else Reason.FENCED
        stream = self.streams.get(effect.learner_id)
        if stream is None or stream.incarnation != effect.incarnation:
            return
        del self.streams[effect.learner_id]
        text = {
            Reason.FENCED: "a later incarnation of this learner has joined; this one must stop",
            Reason.LEARNER_GONE: "the leader received no heartbeat in time; open the stream again",
        }.get(reason, "join again")
        stream.close(DilocoError(reason, text, learner=effect.learner_id))

    # -- pushes ----------------------------------------------------------------------------------

    def _answer(self, effect: fx.AnswerPush) -> None:
        if effect.outcome is not fx.Outcome.ACCEPTED:
            self.totals.record_rejection(effect.outcome, str(effect.reason))
        self.sites.release(effect.key)
        transfer = self.pending_pushes.drop(effect.key)
        if transfer is not None:
            self.fragments.forget(transfer)
            transfer.settle(
                pb.PushResponse(
                    outcome=OUTCOMES[effect.outcome],
                    reason=str(effect.reason),
                    message=effect.message,
                    clock=self.clock_message(),
                )
            )

    def _accept(self, effect: fx.AcceptPush) -> None:
        key = effect.key
        transfer = self.pending_pushes.drop(key)
        assert transfer is not None, "only staged pushes are accepted"
        self.rounds.frozen.on_accepted(key, transfer.frozen)
        self.health.peers.on_accepted(key, transfer.sample)
        round_ = self.core.state.round(key.global_step)
        assert round_ is not None, "accepted into a round in flight"
        base = round_.accepted[key.learner_id].base
        age = self.merger.age_of(key.global_step, base.global_step)
        order = AddRange(weight=effect.weight, age=age)
        if effect.rebase:
            order.base.CopyFrom(version_to(self.core.state.lineage.own(key.fragment, base)))
            order.base_is_previous = is_previous(self.updates, key.fragment, base)
        encoding = transfer.encoding
        count = partial(
            self.totals.record_push, key.learner_id, encoding.payload_bytes, encoding.codec
        )
        if self.deps.tape is not None and encoding.codec != self.deps.settings.codec_up:
            self.deps.tape.encoded(key.global_step, key.learner_id, encoding.codec)
        answer = pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED, clock=self.clock_message())
        lost = partial(self.totals.record_rejection, SUM_LOST.outcome, str(SUM_LOST.reason))
        is_kept = self.fragments.is_kept(key.global_step)
        is_kept.add_done_callback(lambda done: count() if done.result() else lost())
        if self.sites.release(key):
            transfer.settle(answer)  # Its relay's sum is added in its place.
            return
        if (site := self.sites.of(key.learner_id)) is not None:
            site.bytes_up += encoding.payload_bytes
        self.fragments.add(transfer, answer, order)

    # -- logging and completion--------------------------------------------------------------------

    def _completed(self, effect: fx.Completed) -> None:
        outcome = "complete" if self.core.state.finished else "drained"
        logger.info("%s at global step %d", outcome, effect.global_step)
        self.rounds.journal_account(is_last=True)
        self.deps.journal.write(
            outcome, global_step=effect.global_step, num_tokens=self.core.state.length.num_tokens
        )
        if not self.core.state.finished:
            self.snapshots.close()
        self._end_roll_backs()
        self.complete.set()

    def log_pause(self, seconds: float) -> None:
        """Records a pause of this process, which the core's clock has skipped."""
        detail = f"was suspended or starved of CPU for {seconds:.1f} s, so nothing was merged"
        logger.warning("the leader %s", detail)
        self.deps.journal.write(
            "wait", subject="synchronizer", reason=PAUSED, detail=detail, seconds=seconds
        )

    def _log_change(self, effect: fx.WaitChanged | fx.LearnerChanged) -> None:
        if isinstance(effect, fx.WaitChanged):
            text = f"{effect.reason}: {effect.detail}" if effect.reason else effect.detail
            logger.info("%s: %s", effect.subject, text)
            self.deps.journal.write(
                "wait", subject=effect.subject, reason=effect.reason, detail=effect.detail
            )
            return
        cause = "" if effect.reason == effect.state else f": {effect.reason}"
        verb = "has" if effect.state in {"joined", "left"} else "is"
        logger.info("%s %s %s%s", effect.learner_id, verb, effect.state, cause)
        self.deps.journal.write(
            "learner",
            learner_id=effect.learner_id,
            incarnation=str(effect.incarnation),
            state=effect.state,
            reason=effect.reason,
        )
