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
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import version_to
from decoupled_diloco.telemetry.waits import PAUSED
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.v1.shard_pb2 import AddRange
from decoupled_diloco.values.versions import Incarnation, Version
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.pushes import SUM_LOST
from synchronizer_server.fragments.pending_pushes import PendingPushes
from synchronizer_server.leader.buffers import PublishedBuffers
from synchronizer_server.leader.curves import RunCurves
from synchronizer_server.leader.cuts import Cuts
from synchronizer_server.leader.fine_tuning import FineTuning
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
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.rpc.limits import Outflow
from synchronizer_server.rpc.stripes import Lanes, StripedDonations, StripedWatches

logger = logging.getLogger(__name__)

_CLOSE_TRIES: Final = 5
_CLOSE_TRY_S: Final = 1.0


@dataclass(kw_only=True, eq=False)
class Engine(LeaderTerm):
    """Runs the leader for one term.

    Attributes:
        origin: identity and history of the run. The first join of a new run adds the uid.
        roll_backs: by fragment, the outcome of a pending rollback, which all its requests share.
        quorum_owed: whether a write of the quorum failed, so that the membership may hold an older
            one.
        labels: the labels that each learner sent at Join.
        releases: the release of each.
    """

    def __post_init__(self) -> None:
        super().__post_init__()
        self.origin = types_pb2.RunOrigin()
        self.pending_pushes = PendingPushes(self.max_staged_bytes, self.max_peer_bytes)
        self.outflow = Outflow()
        self.striped_watches = self.replicas.leader.stripes if self.replicas else StripedWatches()
        self.striped_donations = StripedDonations()
        self.lanes = Lanes(self.limits)
        self.roll_backs: dict[int, asyncio.Future[Version | DilocoError]] = {}
        self.fragments = (
            LocalFragments(self) if self.shards is None else ShardedFragments(self, self.shards)
        )
        self.cuts = Cuts(self)
        self.sites = Sites(self)
        self._site_monitor = SiteMonitor(self, self.sites)
        self.positions = DataPositions(self)
        self.fine_tuning = FineTuning(self.state)
        self.meetings = Meetings(self)
        self.rounds = RoundWork(self, self.sites, self.positions, self.meetings)
        self.recoveries = Recoveries(self, self.sites)
        self.curves = RunCurves(self)
        self.snapshots = SnapshotCoordinator(self, self.positions, self.curves)
        self.buffers = PublishedBuffers(self)
        self.health = HealthMonitor(self)
        self.labels: dict[str, dict[str, str]] = {}
        self.releases: dict[str, str] = {}
        self.quorum_owed = False
        self.complete = asyncio.Event()
        self.started_at = self.clock()
        self.store_lost = asyncio.Event()
        self.close_error = DilocoError(
            Reason.DRAINING, "the synchronizer is stopping; keep training"
        )

    def require_sender(self, caller: str, incarnation: Incarnation) -> None:
        """Like `require_current`, but a connected relay may also send and fetch ranges."""
        if not self.sites.is_relay(caller):
            self.require_current(caller, incarnation)

    def clock_message(self) -> types_pb2.Clock:
        """Returns the leader's clock: the global step and the version vector."""
        return types_pb2.Clock(
            sender=self.claim.leader_id,
            term=self.state.term,
            own_step=self.state.committed,
            known_global_steps=self.updates.global_steps,
            snapshot=self.core.snapshots.cut,
            num_tokens=self.state.length.num_tokens,
            is_final=self.state.finished,
            has_own_schedule=self.fine_tuning.has_own_schedule,
        )

    async def close(self, close_error: DilocoError | None = None) -> None:
        """Cancels the background tasks and ends all streams, with `close_error` if given.

        A library may swallow a cancellation, so tasks are cancelled repeatedly. A task that still
        runs after a few seconds is abandoned, so that the leader lease can be released.
        """
        self.closed = True
        self.close_error = close_error or self.close_error
        self.snapshots.close()
        self._end_roll_backs()
        self.wake_watchers()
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

    def _carry_out(self, effect: fx.Effect) -> None:  # noqa: PLR0915 - one case per effect
        match effect:
            case fx.SendPull():
                self._send_pull(effect)
            case fx.SendSchedule():
                self._send_schedule(self.streams.values(), effect.global_step, effect.due_fragments)
            case fx.SendDrain():
                drain = pb.ReportResponse(drain=pb.Drain(reason=effect.reason))
                self.send_to(effect.learner_id, effect.incarnation, drain)
            case fx.SendStop():
                self.send_all(_stop_at(effect.global_step))
            case fx.AcceptPush():
                self._accept(effect)
            case fx.AnswerPush():
                self._answer(effect)
            case fx.MergeRound():
                self.spawn(self.rounds.merge(effect))
            case fx.PersistRound():
                self.curves.before_commit(effect.summary)
                self.spawn(self.rounds.persist(effect.summary))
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
            case fx.BeginSnapshot():
                self.snapshots.begin(effect)
            case fx.KeepSnapshot():
                self.spawn(self.snapshots.keep(effect))
            case fx.EndSnapshot():
                self.snapshots.end(effect)
            case fx.Completed():
                self._completed(effect)
            case fx.QuarantineChanged():
                self._quarantine(effect)
            case fx.WaitChanged(subject=subject, reason=reason, detail=detail):
                logger.info("%s: %s", subject, f"{reason}: {detail}" if reason else detail)
                self.journal.write("wait", subject=subject, reason=reason, detail=detail)
            case fx.LearnerChanged():
                self._learner_changed(effect)
            case fx.CountersCut():
                logger.warning("%s: %s", effect.learner_id, effect.detail)
            case fx.GrantSeed() | fx.GrantData() | fx.StagePush():
                pass  # the services read these from what `handle` returns
            case fx.AskDonor():
                self.recoveries.carry_out(effect)
                self.health.peers.on_recovery(effect.recipient_id)
            case fx.DropDonor() | fx.EndRecovery():
                self.recoveries.carry_out(effect)

    def _publish(self, effect: fx.PublishRound) -> None:
        self.rounds.publish(effect, self.curves.round_loss)
        summary = effect.summary
        assert self.layout is not None, "a round needs the layout"
        self.curves.on_round()
        self.health.on_published(summary, self.layout)
        self._site_monitor.on_published()
        if summary.fragment == 0:
            self.positions.save_soon()
        if summary.rolled_back:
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
        self, streams: Iterable[ReportStream], global_step: int, due: tuple[int, ...]
    ) -> None:
        """Sends the fleet's schedule. A slower learner gets a longer one."""
        state = self.state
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

    def open_stream(self, learner_id: str, incarnation: Incarnation) -> ReportStream:
        """Opens or replaces a learner's report stream, and queues the state of the run on it."""
        if (before := self.streams.pop(learner_id, None)) is not None:
            before.close()
        stream = self.streams[learner_id] = ReportStream(learner_id, incarnation)
        state = self.state
        self.handle(ev.StreamOpened(learner_id=learner_id, incarnation=incarnation))
        if state.seeded:
            self._send_schedule([stream], state.committed, state.due_fragments())
        learner = state.roster.find(learner_id)
        if learner is not None and learner.quarantine:
            until = state.quarantine.until(learner_id)
            seconds = 0.0 if until is None else max(until - self.clock(), 0.0)
            stream.send(self._quarantine_notice(learner_id, learner.quarantine, seconds))
        if state.finished:
            stream.send(_stop_at(state.committed))
        return stream

    def _send_pull(self, effect: fx.SendPull) -> None:
        name = effect.learner_id
        step = effect.global_step
        fragment = effect.fragment
        pull = pb.Pull(term=self.state.term, global_step=step, fragment=fragment)
        pull.report_preparing_after_seconds = self.settings.push_floor_s / 4
        self.fragments.on_pull(step)
        route = self.sites.on_pull(ev.PushKey(name, effect.incarnation, step, fragment))
        addresses, pull.max_parts = route or (self.fragments.addresses, self.fragments.max_parts)
        pull.shard_addresses.extend(addresses)
        pull.is_relayed = route is not None
        pull.codec = self.codecs.up(name, self.merger.num_elements(fragment))
        pull.skips_zstd = pull.is_relayed or self.codecs.skips_zstd(name, pull.codec)
        pull.chunk_bytes = self.codecs.chunk_bytes(name)
        self.send_to(name, effect.incarnation, pb.ReportResponse(pull=pull))

    def _quarantine(self, effect: fx.QuarantineChanged) -> None:
        if effect.reason:
            period = f" for {effect.seconds:.0f} s" if effect.seconds else ""
            logger.warning("%s is quarantined%s: %s", effect.learner_id, period, effect.reason)
        else:
            logger.info("%s is no longer quarantined", effect.learner_id)
        self.journal.write(
            "quarantine",
            learner_id=effect.learner_id,
            incarnation=str(effect.incarnation),
            reason=effect.reason,
            seconds=effect.seconds,
        )
        if (stream := self.streams.get(effect.learner_id)) is not None:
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

    def push_response(self, outcome: fx.Outcome, reason: Reason, message: str) -> pb.PushResponse:
        """Returns the answer to a push that is not accepted now."""
        return pb.PushResponse(
            outcome=pb.PushOutcome.Value(f"PUSH_OUTCOME_{outcome.name}"),
            reason=str(reason),
            message=message,
            clock=self.clock_message(),
        )

    def _answer(self, effect: fx.AnswerPush) -> None:
        if effect.outcome is not fx.Outcome.ACCEPTED:
            self.totals.record_rejection(effect.outcome, str(effect.reason))
        self.sites.release(effect.key)
        if (transfer := self.pending_pushes.drop(effect.key)) is not None:
            self.fragments.forget(transfer)
            transfer.settle(self.push_response(effect.outcome, effect.reason, effect.message))

    def _accept(self, effect: fx.AcceptPush) -> None:
        key = effect.key
        transfer = self.pending_pushes.drop(key)
        assert transfer is not None, "only staged pushes are accepted"
        self.rounds.frozen.on_accepted(key, transfer.frozen)
        self.health.peers.on_accepted(key, transfer.sample)
        round_ = self.state.round(key.global_step)
        assert round_ is not None, "accepted into a round in flight"
        base = round_.accepted[key.learner_id].base
        age = self.merger.age_of(key.global_step, base.global_step)
        order = AddRange(weight=effect.weight, age=age)
        if effect.rebase:
            order.base.CopyFrom(version_to(self.state.lineage.own(key.fragment, base)))
            order.base_is_previous = self.updates.is_previous(key.fragment, base)
        encoding = transfer.encoding
        count = partial(
            self.totals.record_push, key.learner_id, encoding.payload_bytes, encoding.codec
        )
        if self.tape is not None and encoding.codec != self.settings.codec_up:
            self.tape.encoded(key.global_step, key.learner_id, encoding.codec)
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

    # -- logging and completion ------------------------------------------------------------------

    def _completed(self, effect: fx.Completed) -> None:
        outcome = "complete" if self.state.finished else "drained"
        logger.info("%s at global step %d", outcome, effect.global_step)
        self.rounds.journal_account(is_last=True)
        self.journal.write(
            outcome, global_step=effect.global_step, num_tokens=self.state.length.num_tokens
        )
        if not self.state.finished:
            self.snapshots.close()
        self._end_roll_backs()
        self.complete.set()

    def log_pause(self, seconds: float) -> None:
        """Records a pause of this process, which the core's clock has skipped."""
        detail = f"was suspended or starved of CPU for {seconds:.1f} s, so nothing was merged"
        logger.warning("the leader %s", detail)
        self.journal.write(
            "wait", subject="synchronizer", reason=PAUSED, detail=detail, seconds=seconds
        )

    def _learner_changed(self, effect: fx.LearnerChanged) -> None:
        cause = "" if effect.reason == effect.state else f": {effect.reason}"
        verb = "has" if effect.state in {"joined", "left"} else "is"
        logger.info("%s %s %s%s", effect.learner_id, verb, effect.state, cause)
        self.journal.write(
            "learner",
            learner_id=effect.learner_id,
            incarnation=str(effect.incarnation),
            state=effect.state,
            reason=effect.reason,
        )
        self.health.on_learner_changed(effect)


def _stop_at(global_step: int) -> pb.ReportResponse:
    return pb.ReportResponse(stop=pb.Stop(global_step=global_step, reason="the run is complete"))
