"""Decides when a fleet snapshot begins and when it is complete (paper 7.3).

A snapshot is named by its cut S, a committed global step. It consists of round record S, the
fragments that this record names, and each learner's checkpoint from before any update above S.
Contributions to later rounds are excluded, so no in-flight messages need to be stored.

1. A snapshot that is due or requested begins as the next round is published. `BeginSnapshot` pins
   that round, and every live learner that trains and writes checkpoints is *awaited*. Rounds go on.
2. Each awaited learner becomes *recorded* when it reports its checkpoint, or is *left out* when it
   is lost or stops making progress.
3. Once none is awaited, `KeepSnapshot` has the shell write the manifest.
4. `SnapshotEnded` ends the snapshot. With a failure, it may come at any point.

After the training, no further round comes, so a snapshot then begins at once and awaits no learner.
One is due at the end of a run, which without a length is when its last script has ended.
The synchronizer's state alone makes a valid snapshot: a learner that is left out returns as a new
one.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.effects import BeginSnapshot, EndSnapshot, KeepSnapshot
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.core.state import CoreState

_LONGEST_FACTOR = 4.0

NO_DIRECTORY = "it shares no folder of snapshots"
"""Why a learner that cannot write its checkpoint for a snapshot is left out of it."""
STARTING = "it is still starting"
"""A learner saves only at the end of a step, and its first step may be minutes away."""


@dataclass(slots=True, kw_only=True)
class PendingSnapshot:
    """The snapshot in progress.

    Attributes:
        global_step: its cut, S.
        begun_at: when record S was published, seconds.
        deadline: learners that have reported no progress by then are left out, seconds.
        awaited: incarnation of every learner whose checkpoint is outstanding.
        recorded: incarnation of every learner that has written its checkpoint.
        left_out: the reason why each other learner is missing.
        progress: the newest progress count of each learner, and when it arrived, seconds.
        keeping: True once its manifest is being written.
    """

    global_step: int
    begun_at: float
    deadline: float
    awaited: dict[str, Incarnation]
    recorded: dict[str, Incarnation] = field(default_factory=dict)
    left_out: dict[str, str] = field(default_factory=dict)
    progress: dict[str, tuple[int, float]] = field(default_factory=dict)
    keeping: bool = False

    def deadline_of(self, learner_id: str) -> float:
        """When a learner is left out, seconds. Any progress restarts its timeout."""
        if learner_id not in self.progress:
            return self.deadline
        return self.progress[learner_id][1] + (self.deadline - self.begun_at)

    def sorted_outcomes(self) -> tuple[dict[str, Incarnation], dict[str, str]]:
        """Returns copies of ``recorded`` and ``left_out``, in order of the learners' ids."""
        return dict(sorted(self.recorded.items())), dict(sorted(self.left_out.items()))

    def is_advance(self, learner_id: str, progress: int) -> bool:
        """Whether an awaited learner's progress count differs from its last one."""
        last, _ = self.progress.get(learner_id, (0, 0.0))
        return learner_id in self.awaited and progress not in {0, last}


class Snapshots:
    """Runs one snapshot at a time.

    Attributes:
        pending: the snapshot in progress.
        cut: S of the newest snapshot that was begun in this term; 0 before the first.
        wanted: True if a snapshot was requested and has not begun yet.
    """

    def __init__(self, state: CoreState) -> None:
        self._state = state
        self.pending: PendingSnapshot | None = None
        self.cut = 0
        self.wanted = False
        self._has_tried = False
        """Whether a snapshot has begun since the last round, and no operator has asked again."""
        self._is_final_due = False
        self._longest_s: float | None = None
        self._silence_s = state.settings.heartbeat_timeout_s
        self._next_due = self._due_after(state.committed)

    # -- events ------------------------------------------------------------------------------------

    def on_published(self) -> None:
        """Begins a snapshot at the round just published, if one is due or requested."""
        state = self._state
        due = state.committed >= self._next_due
        self._has_tried = False
        self._is_final_due = state.settings.snapshot_every != 0
        # The learners of a complete run may take no further step, at which they would save.
        if self.pending is None and not state.finished and (due or self.wanted):
            self._begin(state.roster.live())

    @property
    def is_at_rest(self) -> bool:
        """Whether the training is over, because the run is complete or its learners have left."""
        state = self._state
        if not state.committed:
            return False
        is_empty = not any(x.state.is_present for x in state.roster.recent())
        have_left = is_empty and any(x.state is LearnerState.LEFT for x in state.roster)
        return state.finished or (have_left and all(x.collecting for x in state.rounds))

    def _begin_at_rest(self) -> None:
        """Begins a snapshot of the last round, once the training is over.

        An automatic snapshot waits until no learner is live, so that it includes their buffers.
        """
        state = self._state
        has_script_ended = state.script_ended_at is not None and not state.settings.has_end
        has_ended = state.finished or has_script_ended
        is_due = self.wanted or (self._is_final_due and has_ended and not state.roster.live())
        if is_due and self.pending is None and not self._has_tried and self.is_at_rest:
            self._begin(())

    def _begin(self, live: Sequence[Learner]) -> None:
        state = self._state
        step = state.committed
        self._next_due = self._due_after(step)
        self.wanted = False
        self._has_tried = True
        self.cut = step
        left_out = {
            x.learner_id: STARTING if x.records_parts else NO_DIRECTORY
            for x in live
            if x.has_never_stepped or not x.records_parts
        }
        awaited = {x.learner_id: x.incarnation for x in live if x.learner_id not in left_out}
        self.pending = PendingSnapshot(
            global_step=step,
            begun_at=state.now,
            deadline=state.now + self._bound_s(),
            awaited=awaited,
            left_out=left_out,
        )
        state.effects.append(BeginSnapshot(global_step=step, awaited=tuple(awaited)))

    def on_wanted(self, _: ev.SnapshotWanted) -> None:
        """Records an operator's request."""
        self.wanted = True
        # At rest, a request repeats a failed snapshot, but not one that is in progress.
        self._has_tried &= self.pending is not None

    def on_progressed(self, event: ev.SnapshotProgressed) -> None:
        """Restarts an awaited learner's timeout."""
        pending = self.pending
        if pending is None or pending.awaited.get(event.learner_id) != event.incarnation:
            return
        if pending.is_advance(event.learner_id, event.progress):
            pending.progress[event.learner_id] = (event.progress, self._state.now)

    def on_recorded(self, event: ev.SnapshotRecorded) -> None:
        """Stops awaiting a learner that has written its checkpoint, or cannot."""
        pending = self.pending
        if pending is None or pending.global_step != event.global_step:
            return  # The checkpoint comes too late for its snapshot's manifest.
        if pending.awaited.get(event.learner_id) != event.incarnation:
            return  # It was left out meanwhile, or has sent its notice again.
        del pending.awaited[event.learner_id]
        if event.missing:
            pending.left_out[event.learner_id] = event.missing
        else:
            pending.recorded[event.learner_id] = event.incarnation
            self._longest_s = max(self._longest_s or 0.0, self._state.now - pending.begun_at)

    def on_ended(self, event: ev.SnapshotEnded) -> None:
        """Ends the pending snapshot."""
        pending = self.pending
        if pending is not None and pending.global_step == event.global_step:
            self.pending = None
            recorded, left_out = pending.sorted_outcomes()
            ended = EndSnapshot(pending.global_step, tuple(recorded), left_out, event.failure)
            self._state.effects.append(ended)

    def advance(self, now: float) -> None:
        """Leaves out lost and late learners, and writes the manifest once none is awaited."""
        self._begin_at_rest()
        pending = self.pending
        if pending is None or pending.keeping:
            return
        for learner_id in list(pending.awaited):
            if reason := self._why_out(pending, learner_id, now):
                del pending.awaited[learner_id]
                pending.left_out[learner_id] = reason
        # A learner can lose its leases after its checkpoint, and another can receive them before
        # writing its own. After a restore, both would then claim the same samples.
        for learner_id in list(pending.recorded) if self._state.has_leased else ():
            learner = self._state.roster.current(learner_id, pending.recorded[learner_id])
            if learner is None or learner.lease_lost or learner.state is LearnerState.LEFT:
                del pending.recorded[learner_id]
                pending.left_out[learner_id] = "it lost its data leases before the snapshot ended"
        if not pending.awaited:
            pending.keeping = True
            keep = KeepSnapshot(pending.global_step, *pending.sorted_outcomes())
            self._state.effects.append(keep)

    def deadlines(self) -> list[float]:
        """Times at which a learner may have to be left out, seconds."""
        if (pending := self.pending) is None:
            return []
        learners = (self._state.roster.current(k, v) for k, v in pending.awaited.items())
        silent = [x.last_seen_at + self._silence_s for x in learners if x and not x.live]
        return [*map(pending.deadline_of, pending.awaited), *silent]

    # -- helpers -----------------------------------------------------------------------------------

    def _due_after(self, global_step: int) -> float:
        every = self._state.settings.snapshot_every
        return (global_step // every + 1) * every if every > 0 else math.inf

    def _bound_s(self) -> float:
        """Time allowed without progress; based on measurements after the first snapshot."""
        settings = self._state.settings
        if self._longest_s is None:
            return settings.snapshot_timeout_s
        steps = [x.step_s for x in self._state.roster.live() if x.step_s is not None]
        measured = max(
            settings.sync_interval * (self._state.pace.step_s or 0.0),
            2.0 * max(steps, default=0.0),
            _LONGEST_FACTOR * self._longest_s,
            self._silence_s,
        )
        return min(measured, settings.snapshot_timeout_s)

    def _why_out(self, pending: PendingSnapshot, learner_id: str, now: float) -> str:
        learner = self._state.roster.current(learner_id, pending.awaited[learner_id])
        if learner is None:
            return "a later incarnation joined"
        # A broken stream alone is no reason, because the learner writes on and reconnects.
        is_silent = not learner.live and now >= learner.last_seen_at + self._silence_s
        if learner.state.has_left or learner.state is LearnerState.GONE or is_silent:
            return str(learner.state)
        if now < pending.deadline_of(learner_id):
            return ""
        bound_s = pending.deadline - pending.begun_at
        if learner_id in pending.progress:
            return f"its checkpoint made no progress for {bound_s:.1f} s"
        return f"no checkpoint within {bound_s:.1f} s"
