"""The synchronizer's core: events in, effects out, time as an argument.

The same core runs in production, in tests and in simulation. It holds no tensors, no sockets, no
clock and no randomness: the same events at the same times give the same effects.

The shell makes one core per term, and passes it one event at a time. `SynchronizerCore.handle`
first gives the event to the component that records it. It then lets all components act on the new
state: learners and leases expire, late pushes are dropped, and rounds, recoveries and snapshots
advance. The shell executes the effects in order, reports their results as further events, and sends
a `Tick` if no event comes before `SynchronizerCore.wake_at`.
"""

import math

from decoupled_diloco.errors import Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import SCRIPT_ENDED
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.dispatch import DataDispatcher
from synchronizer_server.core.data.records import SourceClaims
from synchronizer_server.core.effects import CloseStream, Effect, Fence, LearnerChanged, SendDrain
from synchronizer_server.core.pushes import PushHandler
from synchronizer_server.core.recovery import RecoveryTracker
from synchronizer_server.core.roster import Learner, LearnerState, Rest
from synchronizer_server.core.scheduler import Scheduler
from synchronizer_server.core.seeding import Seeding
from synchronizer_server.core.snapshots import Snapshots
from synchronizer_server.core.spans import SpanPlanner
from synchronizer_server.core.state import CoreState, Restored, RollBackOrder, new_state
from synchronizer_server.core.waits import Waiting, WaitLog, Waits


class SynchronizerCore:
    """Pure state machine of one synchronizer.

    Args:
        num_fragments: fragments in the layout, P; 0 until the first learner joins.
        restored: the state loaded from the store; None for a new run.
        now: time, seconds of the shell's monotonic clock.

    Attributes:
        next_deadline: no `Tick` is due before this time, seconds. A cheap lower bound on `wake_at`.
    """

    def __init__(
        self,
        settings: RunSettings,
        *,
        term: int,
        num_fragments: int = 0,
        restored: Restored | None = None,
        now: float = 0.0,
    ) -> None:
        self.state: CoreState = new_state(
            settings, term=term, num_fragments=num_fragments, restored=restored, now=now
        )
        self._pushes = PushHandler(self.state)
        self._spans = SpanPlanner(self.state.pace)
        self._scheduler = Scheduler(self.state, self._pushes, self._spans)
        self._seeding = Seeding(self.state)
        self.snapshots = Snapshots(self.state)
        self._data = DataDispatcher(self.state)
        self._recoveries = RecoveryTracker(self.state)
        self._wait_log = WaitLog(Waits(self.state, self._scheduler, self.snapshots))
        self.next_deadline = now
        self._is_plain = False
        self._is_overdue = False

    def handle(self, event: ev.Event, now: float) -> list[Effect]:
        """Handles an event at time ``now`` and returns its effects, in order.

        Only three of a round's 3 M reports and pushes decide anything: the K-th report, the last
        report and the last push. The others skip the full scan, which would cost M^2 per round.
        """
        state = self.state
        assert not state.effects, "handle is not re-entrant"
        state.now = now
        if type(event) is ev.StepReported:
            self._on_reported(event, now)
            is_calm = self._is_plain and not self._scheduler.has_enough_reports()
        elif type(event) is ev.PushOpened:
            self._mark_seen(event.key, now)
            is_calm = self._pushes.on_opened(event) and self._is_plain and not self._is_overdue
        elif type(event) is ev.PushStaged or type(event) is ev.PushRelayed:
            is_calm = (
                self._pushes.on_staged(event, self._mark_seen(event.key, now), now)
                and self._is_plain
                and not self._is_overdue
            )
        elif type(event) is ev.PushHeld:
            self._pushes.on_held(event)
            is_calm = self._is_plain and not self._is_overdue
        elif type(event) is ev.PushPreparing:
            self._mark_seen(event.key, now)
            self._pushes.on_preparing(event)
            is_calm = self._is_plain
        elif type(event) is ev.PushProgressed:
            self._mark_seen(event.key, now)
            self._pushes.on_progressed(event)
            is_calm = self._is_plain
        elif type(event) is ev.Heard:  # also the only traffic during a long wait
            self._mark_seen(event, now)
            is_calm = self.snapshots.pending is None
        elif type(event) is ev.LayoutFixed:
            self._on_layout_fixed(event)
            return []  # Nothing can advance until the learner that brought the layout has joined.
        else:
            self._take_rare(event, now)
            is_calm = False
        if not is_calm or now >= self.next_deadline:
            self._advance(now)
        effects = state.effects
        state.effects = []
        return effects

    def _advance(self, now: float) -> None:
        is_due = now >= self.next_deadline  # no deadline expires earlier
        if is_due:
            self._expire_silent(now)
        if self.state.data is not None:
            self._expire_data(now)
        if not self._is_plain:
            self._pushes.release(now)
            self._seeding.advance(now)
        may_be_late = is_due or self._is_overdue
        if may_be_late:
            self._pushes.drop_late(now)
        self._scheduler.advance(now)
        self._is_overdue = may_be_late and self._pushes.is_any_overdue
        self._recoveries.advance(now)
        self.snapshots.advance(now)
        self.state.effects += self._wait_log.observe(now)
        is_idle = self._recoveries.is_idle and self.snapshots.pending is None
        is_well = not self._wait_log.has_logged_quorum_wait and self.state.quarantine.is_empty
        self._is_plain = self.state.seeded and is_idle and is_well
        wake_at = self.wake_at(now)
        self.next_deadline = math.inf if wake_at is None else wake_at

    def wake_at(self, now: float) -> float | None:
        """The latest time for the next `Tick`; None if there is no deadline."""
        state = self.state
        times: list[float | None] = [
            state.roster.silent_at(state.settings.heartbeat_timeout_s),
            self._wait_log.next_at(now),
            *self._scheduler.deadlines(now),
        ]
        if not self._is_plain:
            times += [*self.snapshots.deadlines(), *self._recoveries.deadlines()]
            times += [self._seeding.deadline(), state.quarantine.next_at()]
        if state.data is not None:
            times += [self._data.expires_at(now), self._data.claims_end(now)]
        known = [at for at in times if at is not None]
        return min(known) if known else None

    def waits(self, now: float) -> list[tuple[Waiting, float]]:
        """Returns every current wait with its duration in seconds."""
        return self._wait_log.current(now) + self._recoveries.waits(now)

    def seed_refusal(
        self, learner_id: str, incarnation: Incarnation, fragment: int
    ) -> Reason | None:
        """Returns why this learner may not seed this fragment, or None if it may."""
        return self._seeding.refusal(learner_id, incarnation, fragment)

    def lease_refusal(
        self,
        learner_id: str,
        previous: Incarnation | None,
        claims: tuple[SourceClaims, ...],
        now: float,
        *,
        snapshot: str = "",
    ) -> str | None:
        """Returns why a rejoining process has lost the data leases it claims, or None."""
        return self._data.why_lost(learner_id, previous, claims, now, snapshot=snapshot)

    def roll_back_refusal(self, fragment: int) -> tuple[Reason, str] | None:
        """Returns why this fragment cannot be rolled back now, or None if it can."""
        state = self.state
        if not state.seeded:
            return (
                Reason.STARTING,
                "the run has no parameters yet, so there is nothing to roll back",
            )
        if not 0 <= fragment < state.num_fragments:
            last = state.num_fragments - 1
            return Reason.UNKNOWN_FRAGMENT, (
                f"there is no fragment {fragment}; fragments are 0 to {last}"
            )
        if state.draining or state.complete:
            return (
                Reason.DRAINING,
                "the run is stopping or complete, so no fragment can be rolled back",
            )
        if state.lineage.before(fragment) is None:
            return Reason.STALE_BASE, (
                f"no older version of fragment {fragment} is retained: it has not changed since "
                "this synchronizer started or since its last rollback"
            )
        return None

    def shard_for(self, learner_id: str, claimed: int | None = None) -> int | None:
        """Returns the learner's data shard, or a free one if it is new; None if none is free.

        With data leases, a number beyond the planned shards is always free.

        Args:
            learner_id: the learner.
            claimed: the shard that the process already trains on. It may have joined a leader that
                died before recording the assignment.
        """
        known = self.state.roster.find(learner_id)
        if known is not None:
            return known.shard
        taken = {x.shard for x in self.state.roster}
        most = self.state.settings.num_learners + (len(taken) if self.state.data else 0)
        free = [i for i in range(most) if i not in taken]
        return claimed if claimed in free else next(iter(free), None)

    def _take_rare(self, event: ev.Event, now: float) -> None:
        match event:
            case ev.RoundMerged():
                self._scheduler.on_merged(event)
            case ev.RoundPersisted():
                self._scheduler.on_persisted(event, now)
                self.snapshots.on_published(now)
            case ev.DataRequested() | ev.DataReturned() | ev.DataFailed():
                self._on_data(event, now)
            case ev.LearnerRested():
                self._on_rested(event)
            case ev.SumStaged():
                self._pushes.on_sum_staged(event, now)
            case ev.PushFailed():
                self._pushes.on_failed(event)
            case ev.LossJudged():
                self._pushes.on_loss_judged(event.learner_id, event.divergence)
            case ev.PullDeclined():
                self._pushes.on_declined(event)
            case ev.PersistFailed():
                self._persist_failed(event, now)
            case ev.SumLost():
                self._scheduler.on_sum_lost(event.global_step)
            case ev.ShardsChanged():
                self._seeding.on_shards_changed(event.problem)
                self.state.shards_problem = event.problem
            case ev.RoundHeld():
                self.state.held = (event.reason, event.detail)
            case ev.SeedProgressed():
                self._mark_seen(event, now)
                self._seeding.on_progressed(event, now)
            case ev.SeedStaged():
                self._seeding.on_staged(event, now)
            case ev.SeedPersisted():
                self._seeding.on_persisted(event)
            case ev.QuorumSet():
                assert event.quorum >= 1, "checked where it was set"
                self.state.quorum = event.quorum
            case ev.RollBack():
                self._roll_back(event)
            case ev.SeedForbidden():
                self._seeding.on_forbidden(event)
            case ev.DrainStarted():
                self.state.draining = True
            case _ if isinstance(event, ev.RecoveryEvent):
                self._recoveries.take(event, now)
            case _ if isinstance(event, ev.SnapshotEvent):
                self.snapshots.take(event, now)
            case _ if isinstance(event, ev.MembershipEvent):
                self._membership(event, now)

    def _on_layout_fixed(self, event: ev.LayoutFixed) -> None:
        state = self.state
        assert state.num_fragments in {0, event.num_fragments}, "the layout of a run is fixed once"
        state.num_fragments = state.pace.num_fragments = event.num_fragments
        state.settings = state.settings.resolved(event.strategy)

    def _membership(self, event: ev.MembershipEvent, now: float) -> None:
        match event:
            case ev.LearnerJoined():
                self._on_joined(event, now)
            case ev.IncarnationTaken():
                self.state.roster.reserve_incarnation(event.learner_id, event.number)
            case ev.LearnerDrained():
                self._on_drained(event)
            case ev.StreamOpened():
                learner = self.state.roster.current(event.learner_id, event.incarnation)
                may_open = learner is not None and not learner.lease_lost
                if learner is not None and may_open and not learner.state.has_left:
                    self._data.on_stream_opening(event.learner_id, now)
                    self.state.roster.opened(learner, now)
                    self.state.account.on_stream_opened(event.learner_id)
                    self._changed(learner, "report stream open")
                    self._send_drain(learner)
            case ev.StreamClosed():
                self._out(event, LearnerState.DISCONNECTED, "report stream closed")
            case _:
                self._out(event, LearnerState.LEFT, event.reason)

    def _on_joined(self, event: ev.LearnerJoined, now: float) -> None:
        before = self.state.roster.find(event.learner_id)
        if before is not None and before.incarnation >= event.incarnation:
            return  # A repeated or overtaken join must not fence the incarnation that trains.
        learner = self.state.roster.join(event, now)
        learner.is_late = self.state.finished and event.previous is None
        self.state.account.on_joined(event)
        if before is not None:
            self._pushes.drop_learner(event.learner_id, Reason.FENCED, "a later incarnation joined")
            self._seeding.on_lost(event.learner_id, before.incarnation)
            self.state.effects.append(
                Fence(learner_id=event.learner_id, incarnation=before.incarnation)
            )
        self._data.on_joined(event, now)
        self._changed(learner, "joined")
        self._seeding.on_joined(event.learner_id, event.incarnation, now)

    def _on_reported(self, event: ev.StepReported, now: float) -> None:
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        if learner is None:
            return
        trusted = self.state.roster.reported(learner, event, now)
        if trusted is None:
            return
        self.state.account.on_reported(trusted)
        self._data.on_reported(trusted)
        median = self.state.roster.median_step_s()
        if median is not None and median != self.state.pace.step_s:
            self.state.pace.observe_step(median)
            self.next_deadline = min(self.next_deadline, self._wait_log.first_news_at(now))
        is_needed = self.state.needs_every_learner
        self._spans.on_reported(
            learner.span, learner.step_s, learner.last_step_s, is_needed=is_needed
        )

    def _on_rested(self, event: ev.LearnerRested) -> None:
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        if learner is None:
            return
        learner.rest = None
        # The notice and the reports take different connections, so either may overtake the other.
        if event.owed is not None and event.local_step >= learner.local_step:
            learner.rest = Rest(event.local_step, set(event.owed), self.state.num_fragments)
            learner.rested_step = event.local_step
            self._pushes.drop_early(event.learner_id)  # They lack its last steps.

    def _on_drained(self, event: ev.LearnerDrained) -> None:
        learner = self.state.roster.find(event.learner_id)
        assert learner is not None, "checked where it was asked for"
        self.state.roster.recall(event.learner_id)
        learner.drain = event.reason
        self._send_drain(learner)

    def _send_drain(self, learner: Learner) -> None:
        if learner.drain:
            self.state.effects.append(
                SendDrain(
                    learner_id=learner.learner_id,
                    incarnation=learner.incarnation,
                    reason=learner.drain,
                )
            )

    def _mark_seen(
        self, sender: ev.PushKey | ev.Heard | ev.SeedProgressed, now: float
    ) -> Learner | None:
        learner = self.state.roster.current(sender.learner_id, sender.incarnation)
        if learner is not None:
            learner.last_seen_at = now
        return learner

    def _out(
        self, event: ev.StreamClosed | ev.LearnerLeft, state: LearnerState, reason: str
    ) -> None:
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        if learner is None:
            return
        if state is LearnerState.LEFT and learner.drain:
            state = LearnerState.DRAINED  # also if it had left before the operator asked
        if learner.state is state or (learner.state.has_left and state is not LearnerState.DRAINED):
            return
        if state is LearnerState.DISCONNECTED and learner.state is LearnerState.GONE:
            return  # We closed this stream ourselves, when the learner fell silent.
        self.state.roster.move(learner, state)
        if state.has_left:
            self._data.on_left(learner, self.state.now)
            self.state.script_ended_at = self.state.now if reason == SCRIPT_ENDED else None
        self._drop_out(learner, reason)

    def _expire_silent(self, now: float) -> None:
        for learner in self.state.roster.silent(now, self.state.settings.heartbeat_timeout_s):
            if learner.state is LearnerState.EXPECTED:
                # No leader was listening for most of this silence, so the learner is not declared
                # gone. It gets the state that a slightly later failover would have given it.
                self.state.roster.move(learner, LearnerState.DISCONNECTED)
                self._changed(learner, "not back yet")
                continue
            self.state.roster.move(learner, LearnerState.GONE)
            self._drop_out(learner, "silent")
            self.state.effects.append(
                CloseStream(
                    learner_id=learner.learner_id,
                    incarnation=learner.incarnation,
                    reason=Reason.LEARNER_GONE,
                )
            )

    def _on_data(
        self, event: ev.DataRequested | ev.DataReturned | ev.DataFailed, now: float
    ) -> None:
        if isinstance(event, ev.DataRequested) and self.state.data is not None:
            self._data.note_needs(event, now)
            self._expire_data(now)
        self._data.take(event, now)

    def _expire_data(self, now: float) -> None:
        for learner, why in self._data.expired(now):
            was_live = learner.live
            if not learner.state.has_left:  # a restored record may list leases of one that left
                self.state.roster.move(learner, LearnerState.GONE)
            self._data.give_back(learner)
            reason = f"{why}; its data is reassigned"
            if was_live:
                self._drop_out(learner, reason)
            else:
                self._changed(learner, reason)

    def _roll_back(self, event: ev.RollBack) -> None:
        target = self.state.lineage.before(event.fragment)
        assert target is not None, "checked where it was ordered"
        order = RollBackOrder(target=target, reason=event.reason)
        self.state.roll_backs.setdefault(event.fragment, order)

    def _drop_out(self, learner: Learner, reason: str) -> None:
        message = f"{learner.learner_id} is out: {reason}"
        self._pushes.drop_learner(learner.learner_id, Reason.LEARNER_GONE, message)
        self._changed(learner, reason)
        self._seeding.on_lost(learner.learner_id, learner.incarnation)

    def _changed(self, learner: Learner, reason: str) -> None:
        self.state.effects.append(
            LearnerChanged(
                learner_id=learner.learner_id,
                incarnation=learner.incarnation,
                state=str(learner.state),
                reason=reason,
            )
        )

    def _persist_failed(self, event: ev.PersistFailed, now: float) -> None:
        if event.global_step == 0:
            self.state.seed_retry_at = now + event.retry_after_s
        else:
            self._scheduler.on_persist_failed(event, now)
