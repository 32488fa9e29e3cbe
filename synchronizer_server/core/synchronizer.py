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
from collections.abc import Callable
from typing import Any

from decoupled_diloco.errors import Reason
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.endings import SCRIPT_ENDED
from synchronizer_server.core import events as ev
from synchronizer_server.core.data.dispatch import DataDispatcher
from synchronizer_server.core.effects import CloseStream, Effect, Fence, SendDrain, Waiting
from synchronizer_server.core.pushes import PushHandler
from synchronizer_server.core.recovery import RecoveryTracker
from synchronizer_server.core.roster import Learner, LearnerState, Rest
from synchronizer_server.core.scheduler import Scheduler
from synchronizer_server.core.seeding import Seeding
from synchronizer_server.core.snapshots import Snapshots
from synchronizer_server.core.state import CoreState, Restored, new_state
from synchronizer_server.core.waits import Waits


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
        self._scheduler = Scheduler(self.state, self._pushes)
        self.seeding = Seeding(self.state)
        self.snapshots = Snapshots(self.state)
        self.data = DataDispatcher(self.state)
        self._recoveries = RecoveryTracker(self.state)
        self._waits = Waits(self.state, self._scheduler, self.snapshots)
        self.next_deadline = now
        self._is_plain = False
        self._is_overdue = False
        # The rarer events, each of which is followed by the full scan.
        self._handlers: dict[type[ev.Event], Callable[[Any], None]] = {
            ev.LearnerJoined: self._on_joined,
            ev.StreamOpened: self._on_stream_opened,
            ev.StreamClosed: self._on_stream_closed,
            ev.LearnerRested: self._on_rested,
            ev.LearnerDrained: self._on_drained,
            ev.LearnerLeft: self._on_left,
            ev.DataRequested: self._on_data_requested,
            ev.DataReturned: self.data.on_returned,
            ev.DataFailed: self.data.on_failed,
            ev.SeedProgressed: self.seeding.on_progressed,
            ev.SeedStaged: self.seeding.on_staged,
            ev.SeedPersisted: self.seeding.on_persisted,
            ev.SeedForbidden: self.seeding.on_forbidden,
            ev.ShardsChanged: self.seeding.on_shards_changed,
            ev.PullDeclined: self._pushes.on_declined,
            ev.PushFailed: self._pushes.on_failed,
            ev.SumStaged: self._pushes.on_sum_staged,
            ev.LossJudged: self._pushes.on_loss_judged,
            ev.SumLost: self._scheduler.on_sum_lost,
            ev.RoundMerged: self._scheduler.on_merged,
            ev.PersistFailed: self._scheduler.on_persist_failed,
            ev.RoundHeld: self._scheduler.on_held,
            ev.RoundPersisted: self._on_persisted,
            ev.QuorumSet: self._scheduler.on_quorum_set,
            ev.RollBack: self._scheduler.on_roll_back,
            ev.DrainStarted: self._scheduler.on_drain_started,
            ev.RecoveryAsked: self._recoveries.on_asked,
            ev.DonationProgressed: self._recoveries.on_progressed,
            ev.DonationFailed: self._recoveries.on_failed,
            ev.RecoveryEnded: self._recoveries.on_ended,
            ev.SnapshotWanted: self.snapshots.on_wanted,
            ev.SnapshotProgressed: self.snapshots.on_progressed,
            ev.SnapshotRecorded: self.snapshots.on_recorded,
            ev.SnapshotEnded: self.snapshots.on_ended,
        }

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
            has_others = self._pushes.on_staged(event, self._mark_seen(event.key, now))
            is_calm = has_others and self._is_plain and not self._is_overdue
        elif type(event) is ev.PushHeld:
            self._pushes.on_held(event)
            is_calm = self._is_plain and not self._is_overdue
        elif type(event) is ev.PushProgressed or type(event) is ev.PushPreparing:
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
            if type(event) is not ev.Tick:
                self._handlers[type(event)](event)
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
            self.seeding.advance(now)
        may_be_late = is_due or self._is_overdue
        if may_be_late:
            self._pushes.drop_late(now)
        self._scheduler.advance(now)
        self._is_overdue = may_be_late and any(x.is_overdue for x in self.state.rounds)
        self._recoveries.advance(now)
        self.snapshots.advance(now)
        self._waits.log_changes(now)
        is_idle = self._recoveries.is_idle and self.snapshots.pending is None
        is_well = not self._waits.has_logged_quorum_wait and self.state.quarantine.is_empty
        self._is_plain = self.state.seeded and is_idle and is_well
        wake_at = self.wake_at(now)
        self.next_deadline = math.inf if wake_at is None else wake_at

    def wake_at(self, now: float) -> float | None:
        """The latest time for the next `Tick`; None if there is no deadline."""
        state = self.state
        times: list[float | None] = [
            state.roster.silent_at(state.settings.heartbeat_timeout_s),
            self._waits.next_at(now),
            *self._scheduler.deadlines(now),
        ]
        if not self._is_plain:
            times += [*self.snapshots.deadlines(), *self._recoveries.deadlines()]
            times += [self.seeding.deadline(), state.quarantine.next_at()]
        if state.data is not None:
            times += self.data.deadlines(now)
        return min([at for at in times if at is not None and at < math.inf], default=None)

    def waits(self, now: float) -> list[tuple[Waiting, float]]:
        """Returns every current wait with its duration in seconds."""
        return [*self._waits.current(now), *self._recoveries.waits(now)]

    def roll_back_refusal(self, fragment: int) -> tuple[Reason, str] | None:
        """Returns why this fragment cannot be rolled back now, or None if it can."""
        state = self.state
        if not state.seeded:
            why = "the run has no parameters yet, so there is nothing to roll back"
            return Reason.STARTING, why
        if not 0 <= fragment < state.num_fragments:
            why = f"there is no fragment {fragment}; fragments are 0 to {state.num_fragments - 1}"
            return Reason.UNKNOWN_FRAGMENT, why
        if state.draining or state.complete:
            why = "the run is stopping or complete, so no fragment can be rolled back"
            return Reason.DRAINING, why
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
        if (known := self.state.roster.find(learner_id)) is not None:
            return known.shard
        taken = {x.shard for x in self.state.roster}
        most = self.state.settings.num_learners + (len(taken) if self.state.data else 0)
        free = [i for i in range(most) if i not in taken]
        return claimed if claimed in free else next(iter(free), None)

    def _on_layout_fixed(self, event: ev.LayoutFixed) -> None:
        state = self.state
        assert state.num_fragments in {0, event.num_fragments}, "the layout of a run is fixed once"
        state.num_fragments = state.pace.num_fragments = event.num_fragments
        state.settings = state.settings.resolved(event.strategy)

    def _on_persisted(self, event: ev.RoundPersisted) -> None:
        self._scheduler.on_persisted(event)
        self.snapshots.on_published()

    def _on_stream_opened(self, event: ev.StreamOpened) -> None:
        state = self.state
        learner = state.roster.current(event.learner_id, event.incarnation)
        if learner is None or learner.lease_lost or learner.state.has_left:
            return
        self.data.on_stream_opening(event.learner_id)
        state.roster.opened(learner, state.now)
        state.account.on_stream_opened(event.learner_id)
        state.announce(learner, "report stream open")
        self._send_drain(learner)

    def _on_stream_closed(self, event: ev.StreamClosed) -> None:
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        # We have closed the stream of a learner that is gone ourselves, when it fell silent.
        if learner is not None and learner.state.is_present:
            self.state.roster.move(learner, LearnerState.DISCONNECTED)
            self._drop_out(learner, "report stream closed")

    def _on_left(self, event: ev.LearnerLeft) -> None:
        state = self.state
        learner = state.roster.current(event.learner_id, event.incarnation)
        if learner is None:
            return
        # It counts as drained even if it had left before the operator asked.
        new = LearnerState.DRAINED if learner.drain else LearnerState.LEFT
        if learner.state not in {new, LearnerState.DRAINED}:
            state.roster.move(learner, new)
            self.data.on_left(learner)
            state.script_ended_at = state.now if event.reason == SCRIPT_ENDED else None
            self._drop_out(learner, event.reason)

    def _on_joined(self, event: ev.LearnerJoined) -> None:
        before = self.state.roster.find(event.learner_id)
        if before is not None and before.incarnation >= event.incarnation:
            return  # A repeated or overtaken join must not fence the incarnation that trains.
        learner = self.state.roster.join(event, self.state.now)
        learner.is_late = self.state.finished and event.previous is None
        self.state.account.on_joined(event)
        if before is not None:
            self._pushes.drop_learner(event.learner_id, Reason.FENCED, "a later incarnation joined")
            self.seeding.on_lost(before.identity)
            self.state.effects.append(Fence(*before.identity))
        self.data.on_joined(event)
        self.state.announce(learner, "joined")
        self.seeding.on_joined(learner)

    def _on_reported(self, event: ev.StepReported, now: float) -> None:
        learner = self.state.roster.current(event.learner_id, event.incarnation)
        if learner is None or (trusted := self.state.roster.reported(learner, event, now)) is None:
            return
        self.state.account.on_reported(trusted)
        self.data.on_reported(trusted)
        median = self.state.roster.median_step_s()
        if median is not None and median != self.state.pace.step_s:
            self.state.pace.observe_step(median)
            self.next_deadline = min(self.next_deadline, self._waits.first_news_at(now))
        is_needed = self.state.needs_every_learner
        self._scheduler.spans.on_reported(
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
        learner = self.state.roster[event.learner_id]
        self.state.roster.recall(event.learner_id)
        learner.drain = event.reason
        self._send_drain(learner)

    def _send_drain(self, learner: Learner) -> None:
        if learner.drain:
            self.state.effects.append(SendDrain(*learner.identity, learner.drain))

    def _mark_seen(self, sender: ev.PushKey | ev.Heard, now: float) -> Learner | None:
        learner = self.state.roster.current(sender.learner_id, sender.incarnation)
        if learner is not None:
            learner.last_seen_at = now
        return learner

    def _expire_silent(self, now: float) -> None:
        for learner in self.state.roster.silent(now, self.state.settings.heartbeat_timeout_s):
            if learner.state is LearnerState.EXPECTED:
                # No leader was listening for most of this silence, so the learner is not declared
                # gone. It gets the state that a slightly later failover would have given it.
                self.state.roster.move(learner, LearnerState.DISCONNECTED)
                self.state.announce(learner, "not back yet")
                continue
            self.state.roster.move(learner, LearnerState.GONE)
            self._drop_out(learner, "silent")
            self.state.effects.append(CloseStream(*learner.identity, Reason.LEARNER_GONE))

    def _on_data_requested(self, event: ev.DataRequested) -> None:
        if self.state.data is not None:
            self.data.note_needs(event)
            self._expire_data(self.state.now)
            self.data.on_requested(event)

    def _expire_data(self, now: float) -> None:
        for learner, why in self.data.expired(now):
            was_live = learner.live
            if not learner.state.has_left:  # a restored record may list leases of one that left
                self.state.roster.move(learner, LearnerState.GONE)
            self.data.give_back(learner)
            reason = f"{why}; its data is reassigned"
            if was_live:
                self._drop_out(learner, reason)
            else:
                self.state.announce(learner, reason)

    def _drop_out(self, learner: Learner, reason: str) -> None:
        message = f"{learner.learner_id} is out: {reason}"
        self._pushes.drop_learner(learner.learner_id, Reason.LEARNER_GONE, message)
        self.state.announce(learner, reason)
        self.seeding.on_lost(learner.identity)
