"""Watches the health of the training: harmful, diverged and stalled learners, and loss spikes.

The core learns only the verdicts, as events. A tape therefore replays whatever the judge's rules.
"""

from collections import deque
from statistics import fmean
from typing import Final

from decoupled_diloco.errors import Reason, reason_of
from decoupled_diloco.layout import Layout
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.health.losses import LossJudge, Spike
from synchronizer_server.core.health.shares import ShareJudge
from synchronizer_server.core.health.stalls import StallDetector
from synchronizer_server.core.roster import Learner, LearnerState
from synchronizer_server.core.slowness import SlowMeter
from synchronizer_server.leader.health.mistakes import MistakeMonitor
from synchronizer_server.leader.health.peers import PeerMonitor
from synchronizer_server.leader.term import LeaderTerm

_FLEET: Final = "fleet"
_MAX_NAMED_FAULTS: Final = 3
_FAULT_SYNCS: Final = 10
"""For this many syncs, a fault may explain a spike. The outer momentum lasts about as long."""

_LEAVE_S: Final = 5.0
"""A learner that leaves closes its stream first, and says that it leaves within this time."""

_OF_A_PROCESS: Final = frozenset(
    {Reason.DATA_REPLAYED, Reason.SEED_DIFFERS, Reason.TOKENS_NOT_COUNTED}
)
"""The leader's own warnings about how one process of a learner's script behaves."""

_WARM_UP_SYNCS: Final = 10
"""While the outer momentum builds up, a healthy run may overshoot."""

_LONG_TRANSFER_S: Final = 1.0
"""Busy machines alone can make a push take almost this long."""

_OUTAGE_SYNCS: Final = 3
"""A pause in merging is a fault if this many syncs would have fitted into it."""


class HealthMonitor:
    """Turns the learners' reports into quarantines and warnings.

    Attributes:
        peers: compares the learners, and quarantines the harmful ones.
        stalls: knows which learners are stalled.
    """

    def __init__(self, term: LeaderTerm) -> None:
        settings = term.settings
        self.stalls = StallDetector(settings.stall_after_s)
        self._losses = LossJudge(settings.sync_interval, settings.loss_tolerance)
        self._state = term.state
        self._warnings = term.warnings
        self._mistakes = MistakeMonitor(self._state, self._warnings)
        self._shares = ShareJudge(self._state)
        self._transfers = SlowMeter(fmean)
        self.peers = PeerMonitor(self._state, self._warnings, term.handle)
        self._journal = term.journal
        self._diverged: set[str] = set()
        self._sent: dict[str, set[Reason]] = {}
        self._steps_left: dict[str, int | None] = {}
        self._faults: deque[tuple[int, str]] = deque(maxlen=_MAX_NAMED_FAULTS)
        self._absent_since: dict[str, int] = {}
        # When, and at which global step, the stream closed of each learner that may yet leave.
        self._closed_at: dict[str, tuple[float, int]] = {}
        self._spike: Spike | None = None
        self._spike_seen_step = 0
        self._published_at: float | None = None

    def on_step(self, event: ev.StepReported, signals: pb.TrainingSignals | None = None) -> None:
        """Checks a step that the core has just handled."""
        learner = self._training_learner(event)
        name = event.learner_id
        if learner is None or event.num_steps <= 0:
            return
        self.stalls.on_step(name, self._state.now)
        self._warnings.resolve(Reason.STALLED, name)
        self._warnings.resolve(Reason.NOT_STEPPING, name)
        self._warnings.resolve(Reason.LEARNER_FAILED, name)
        self._mistakes.on_tokens(name, event.num_steps, event.num_tokens)
        if signals is not None:
            self._mistakes.on_step(learner, signals)
            self._steps_left[name] = signals.steps_left if signals.HasField("steps_left") else None
        if event.loss is not None:
            self._losses.observe(name, event.loss)
        self._report_divergence(name)
        self.peers.on_step(learner)

    def seconds_to_limits(self) -> float | None:
        """Returns the time until all live trainers are at their limits; None if one states none."""
        times = []
        for learner in self._state.roster.live():
            num_steps = self._steps_left.get(learner.learner_id)
            if num_steps is None or learner.step_s is None:
                return None
            times.append(num_steps * learner.step_s)
        return max(times, default=None)

    def on_heartbeat(self, event: ev.Heard, idle_s: float, *, is_paused: bool) -> None:
        """Checks a heartbeat that the core has just handled; see `StallDetector.on_heartbeat`."""
        if (learner := self._training_learner(event)) is None:
            return
        name = event.learner_id
        now = self._state.now
        sync_interval = self._state.settings.sync_interval
        if is_paused:
            self.stalls.excuse(name, now)
        elif self.stalls.on_heartbeat(name, learner.step_s, now, idle_s):
            self._losses.pause(name)
            self._warnings.warn(
                Reason.STALLED,
                name,
                "it sends heartbeats, but has not stepped for "
                f"{self.stalls.stalled_s(name, now):.0f} s. It hangs, or it skips every step, as "
                "after an overflow; its log says which. Restart it, or put an intended pause "
                "inside `with learner.paused():`",
            )
        elif pause_s := self.stalls.judge_busy_pause(name, learner.step_s, now, sync_interval):
            self._losses.pause(name)
            self._warnings.warn(
                Reason.NOT_STEPPING,
                name,
                f"it is working, but has not stepped for {pause_s:.0f} s, so it contributes "
                "nothing and takes no updates. If its loop skips every step, as on a loss that is "
                "not finite, restart it. Put a long evaluation inside `with learner.paused():`",
            )

    def on_warning(self, learner_id: str, warning: pb.LearnerWarning) -> None:
        """Records a warning that a learner sent. An empty message withdraws it."""
        reason = reason_of(warning.reason)
        self._warnings.set(reason, learner_id, warning.message)
        self._sent.setdefault(learner_id, set()).add(reason)
        if reason in {Reason.FRESH_STATE, Reason.WEIGHTS_REPLACED}:
            self._note_fault(f"{learner_id} reported {reason}")

    def on_learner_changed(self, change: fx.LearnerChanged) -> None:
        """Handles a change of a learner's membership state."""
        name = change.learner_id
        state = LearnerState(change.state)
        self._mistakes.on_learner_changed(change)
        self.stalls.forget(name)
        self._losses.pause(name)
        if state is LearnerState.DRAINED:
            self._losses.forget(name)  # the operator's way to accept a site's new data
            self.peers.on_drained(name)
            self._warnings.resolve_all(name)
        learner = self._state.roster.find(name)
        if state is LearnerState.JOINED and learner is not None and learner.is_new_process:
            # If a cause has outlasted the restart, the new process warns of it again.
            self._warnings.resolve_all(name, self._sent.pop(name, set()) | _OF_A_PROCESS)
        if state.has_left:
            self._warnings.resolve(Reason.STALLED, name)
            self._warnings.resolve(Reason.NOT_STEPPING, name)
            self._closed_at.pop(name, None)
            self._note_fault(f"{name} left")
        elif state is LearnerState.DISCONNECTED:
            self._closed_at.setdefault(name, (self._state.now, self._state.committed))
        elif state is LearnerState.GONE:
            self._note_lost(name)
        else:
            if name in self._closed_at:
                self._note_lost(name)
            self._note_return(name)
            return
        self._absent_since.setdefault(name, self._state.committed)

    def on_published(self, summary: fx.RoundSummary, layout: Layout) -> None:
        """Records a published round, and looks for a spike."""
        state = self._state
        self.peers.on_published(summary, layout)
        self._mistakes.on_published()
        self._judge_links(summary)
        if summary.fragment == 0:
            self._warnings.resolve_events(state.committed - _FAULT_SYNCS * state.num_fragments)
        for name, message in self._shares.on_published(summary).items():
            self._warnings.set(Reason.WORK_DISCARDED, name, message)
        if self._published_at is None and state.first_step > 1:
            self._note_fault("the synchronizer came back from a restart or failover")
        pause_s = 0.0 if self._published_at is None else state.now - self._published_at
        self._published_at = state.now
        sync_s = state.settings.sync_interval * summary.step_s
        if pause_s > max(_OUTAGE_SYNCS * sync_s, state.settings.heartbeat_timeout_s):
            self._note_fault(f"merging paused for {pause_s:.0f} s")
        if summary.rolled_back:
            self._note_fault(f"fragment {summary.fragment} was rolled back")
        for name in [x for x, (at, _) in self._closed_at.items() if state.now > at + _LEAVE_S]:
            self._note_lost(name)
        if not (self._faults or self._closed_at) and self._syncs_since(0) < _WARM_UP_SYNCS:
            return
        if (spike := self._losses.spike()) is not None:
            if self._spike is None or self._syncs_since(self._spike_seen_step) > _FAULT_SYNCS:
                self._spike = spike
                self._warn_of_spike(spike)
            self._spike_seen_step = state.committed
        elif self._spike is not None and self._losses.is_over(self._spike):
            self._spike = None
            self._warnings.resolve(Reason.LOSS_SPIKE, _FLEET)

    def _judge_links(self, summary: fx.RoundSummary) -> None:
        """Warns while the rounds fall behind their plan, and mostly wait for a link."""
        state = self._state
        senders = (state.roster.find(x.learner_id) for x in summary.contributions)
        times = ((self._link_delay_s(x), x.learner_id) for x in senders if x is not None)
        wait_s, name = max(times, default=(0.0, ""))
        if not self._transfers.add_round(wait_s, round_s=state.pace.round_s(), now=state.now):
            return
        if (slowdown := self._transfers.slowdown) is None:
            self._warnings.resolve(Reason.LINK_SLOW, _FLEET)
        elif min(wait_s, slowdown.wait_s) >= _LONG_TRANSFER_S:
            message = (
                f"the link of {name} is the slowest: {slowdown}. Check it and the hub's link for "
                "packet loss and congestion, or choose smaller codecs"
            )
            self._warnings.keep_open([Reason.LINK_SLOW], {(Reason.LINK_SLOW, _FLEET): message})

    def _link_delay_s(self, learner: Learner) -> float:
        """Returns the usual time of a learner's push, or the backlog of its updates if longer."""
        state = self._state
        applied = max(learner.known_global_steps, default=state.committed)
        backlog_s = (state.committed - applied - state.settings.overlap) * state.pace.round_s()
        return max(learner.transfer_s or 0.0, backlog_s - 2 * (learner.step_s or 0.0))

    def _training_learner(self, event: ev.StepReported | ev.Heard) -> Learner | None:
        """Returns the sender if it is expected to train now."""
        state = self._state
        learner = state.roster.current(event.learner_id, event.incarnation)
        return learner if learner and learner.live and state.seeded and not state.complete else None

    def _report_divergence(self, name: str) -> None:
        divergence = self._losses.divergence(name)
        if name in self._diverged and not divergence:
            self._diverged.remove(name)
            self._warnings.resolve(Reason.LOSS_DIVERGED, name)
        elif name not in self._diverged and divergence:
            self._diverged.add(name)
            self._note_fault(f"{name} diverged")
            self._warnings.warn(
                Reason.LOSS_DIVERGED,
                name,
                f"{divergence}. It is merged unless its pushes harm its peers. Check its data and "
                "hardware, unless its data changed on purpose",
            )

    def _warn_of_spike(self, spike: Spike) -> None:
        for name in list(self._closed_at):
            self._note_lost(name)
        faults = [text for step, text in self._faults if self._syncs_since(step) <= _FAULT_SYNCS]
        cause = (
            f" after {' and '.join(faults)}"
            if faults
            else f", with no fault in the last {_FAULT_SYNCS} syncs; check the data and the "
            "learning rates"
        )
        self._warnings.warn(
            Reason.LOSS_SPIKE,
            _FLEET,
            f"the training loss rose from {spike.usual:.3g} to {spike.level:.3g}{cause}. If it "
            "does not recover, restore an earlier snapshot",
        )

    def _note_lost(self, name: str) -> None:
        _, step = self._closed_at.pop(name, (None, None))
        self._note_fault(f"{name} was lost", step)

    def _note_return(self, name: str) -> None:
        """Remembers a learner's return, which may come long after the fault that removed it."""
        since = self._absent_since.pop(name, None)
        # After an outage, all learners return at once and would displace it from the faults.
        if since is not None and self._syncs_since(since) >= 1:
            self._note_fault(f"{name}, absent since global step {since}, came back")

    def _note_fault(self, what: str, step: int | None = None) -> None:
        """Remembers a possible cause of a spike, also for the report's held-out losses."""
        step = self._state.committed if step is None else step
        text = f"{what} at global step {step}"
        if (step, text) not in self._faults and not self._state.complete:
            self._faults.append((step, text))
            self._journal.write("fault", text=text)

    def _syncs_since(self, global_step: int) -> float:
        return (self._state.committed - global_step) / self._state.num_fragments
