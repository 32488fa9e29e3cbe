"""The exact mode: the real cores of a synchronizer and its learners, on simulated links."""

import bisect
import math
from array import array
from collections import Counter, deque
from collections.abc import Callable
from typing import Any, Final

from decoupled_diloco.errors import Reason
from decoupled_diloco.layout.in_flight import most_retained
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import DIGEST_BYTES, Incarnation, Version
from diloco_fleet.planning.kernel import MESSAGE, STEP, TIMER, Kernel, Pipe
from diloco_fleet.planning.model import INNER_STATE_BITS, PARAMETER_BITS, FleetModel
from diloco_fleet.planning.outages import episodes
from diloco_fleet.planning.timeline import Interval, Timeline, source
from learner_client.core.learner_core import (
    AnswerPush,
    LearnerCore,
    PendingUpdates,
    PullRequest,
    Stamp,
)
from learner_client.core.retention import Retention
from learner_client.core.retry import RECOVERY_ATTEMPTS
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import ContributionRecord
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.tape.synthetic import SyntheticTape

_LEAST_SHARE: Final = 0.1


def version_of(term: int, global_step: int) -> Version:
    """Returns a version whose digest is the global step, since there are no tensors."""
    return Version(term, global_step, global_step.to_bytes(DIGEST_BYTES, "little"))


class Hub:
    """Leader, standby and Redis. The standby has every published round (replication ``one``).

    Attributes:
        core: the core of the current or most recent leader.
        feed: passes an event to that core. Events that arrive after the leader died are lost.
        term: the current term, or 0 while there is no leader.
        learners: all learners, connected or not, by id.
        connected: the learners that the leader has admitted.
        rounds: flattened rows of `ROUND_COLUMNS`.
        dropped: number of learners left out of rounds, by reason.
        completed_at: when the run's last round was published, seconds. Infinite until then.
    """

    def __init__(
        self, kernel: Kernel, model: FleetModel, run: RunSettings, tape: SyntheticTape | None
    ) -> None:
        self.kernel = kernel
        self.model = model
        self.run = run
        self.tape = tape
        self.learners: dict[str, SimulatedLearner] = {}
        self.connected: dict[str, SimulatedLearner] = {}
        self.rounds = array("d")
        self.dropped: Counter[str] = Counter()
        self.completed_at = self._tick_at = math.inf
        self._request: PullRequest | None = None
        self._deaths = source(model, "leaders")
        self._redis = episodes(model.redis_loss_every, model.redis_loss_for, source(model, "redis"))
        self._redis_away = next(self._redis)
        self._carry_out: dict[type, Callable[[Any], None]] = {
            ef.SendSchedule: self._announce,
            ef.SendPull: self._pull,
            ef.AcceptPush: lambda x: self.learners[x.key.learner_id].accept(x.key),
            ef.AnswerPush: lambda x: self.learners[x.key.learner_id].drop(x.key),
            ef.MergeRound: self._merge,
            ef.PersistRound: lambda x: self.later(
                0.0, ev.RoundPersisted(global_step=x.summary.global_step)
            ),
            ef.PublishRound: self._publish,
            ef.CloseStream: lambda x: self.learners[x.learner_id].reopen(),
            ef.AskDonor: lambda x: self.learners[x.recipient_id].recovery.begin(x.learner_id),
            ef.DropDonor: lambda x: self.learners[x.recovery_id].recovery.break_off(),
            ef.EndRecovery: lambda x: self.learners[x.recovery_id].recovery.fail(x.reason),
            ef.Completed: self._complete,
        }
        seed = Restored(
            global_step=0, versions=(version_of(1, 0),) * run.num_fragments, quorum=run.quorum,
            incarnations={}, shards={}, local_steps={}, tokens_merged={},
        )  # fmt: skip
        self._lead(1, seed)

    def _feeder(self, term: int, core: SynchronizerCore) -> Callable[[ev.Event], None]:
        kernel = self.kernel
        tape = self.tape
        carry_out = self._carry_out

        def feed(event: ev.Event) -> None:
            if term != self.term:
                return
            effects = core.handle(event, kernel.now)
            if tape is not None:
                tape.observe(event, effects)
            for effect in effects:
                if type(effect) in carry_out:
                    carry_out[type(effect)](effect)
            if core.next_deadline < self._tick_at:
                self._set_timer()

        return feed

    def later(self, seconds: float, event: ev.Event) -> None:
        """Feeds an event after a while, unless the leader dies first."""
        self.kernel.schedule(self.kernel.now + seconds, self.feed, event)

    def admit(self, learner: SimulatedLearner) -> Incarnation:
        """Joins a learner and opens its report stream. Returns its new incarnation."""
        name = learner.learner_id
        incarnation = self.core.state.roster.next_incarnation(name, self.term)
        self.feed(ev.LearnerJoined(learner_id=name, incarnation=incarnation, shard=learner.index))
        self.feed(ev.StreamOpened(learner_id=name, incarnation=incarnation))
        self.connected[name] = learner
        return incarnation

    def _set_timer(self) -> None:
        self._tick_at = self.core.next_deadline
        if self._tick_at < math.inf:
            self.kernel.schedule(self._tick_at, self._tick, self._tick_at, TIMER)

    def _tick(self, at: float) -> None:
        if at != self._tick_at:
            return  # an earlier timer replaced this one
        if at < self.core.next_deadline:
            self._set_timer()
        else:
            self._tick_at = math.inf
            self.feed(ev.Tick())

    def _announce(self, schedule: ef.SendSchedule) -> None:
        for name, learner in self.connected.items():
            known = self.core.state.roster.find(name)
            assert known is not None, "it was admitted"
            due = known.span.extend(schedule.due_fragments, self.run.num_fragments)
            learner.announce(schedule.global_step, due)

    def _pull(self, effect: ef.SendPull) -> None:
        request = self._request
        step = effect.global_step
        if request is None or request.global_step != step:  # one request object per round
            request = self._request = PullRequest(
                term=self.term, group=0, global_step=step, fragment=effect.fragment
            )
        self.learners[effect.learner_id].pull(request)

    def _merge(self, effect: ef.MergeRound) -> None:
        step = effect.global_step
        merged = ev.RoundMerged(global_step=step, version=version_of(self.term, step))
        self.later(self.model.commit, merged)

    def _publish(self, effect: ef.PublishRound) -> None:
        summary = effect.summary
        version = self.core.state.lineage.current(summary.fragment)
        measured_h = -1.0 if summary.measured_h is None else summary.measured_h
        self.rounds.extend((self.kernel.now, len(summary.live), measured_h))
        for drop in summary.dropped:
            self.dropped[drop.reason] += 1
        for contribution in summary.contributions:
            self.learners[contribution.learner_id].credit(summary.global_step, contribution)
        for learner in self.connected.values():
            learner.update(summary.fragment, version)

    def _complete(self, _: ef.Completed) -> None:
        self.completed_at = self.kernel.now

    # -- failover --------------------------------------------------------------------------------

    def _lead(self, term: int, restored: Restored) -> None:
        self.term = term
        self._tick_at = math.inf
        self._request = None
        self.core = SynchronizerCore(
            self.run,
            term=term,
            num_fragments=self.run.num_fragments,
            restored=restored,
            now=self.kernel.now,
        )
        self.feed = self._feeder(term, self.core)
        if self.tape is not None:
            self.tape.term(self.core)
        self.kernel.at(self.model.failover_every * self._deaths.expovariate(1.0), self._die)

    def _die(self) -> None:
        """Kills the leader. The standby takes over once the lease has expired and Redis is up."""
        self.term = 0
        self._tick_at = math.inf
        for learner in list(self.connected.values()):
            learner.disconnect()
        at = self.kernel.now + self.run.lease_timeout_s
        while self._redis_away[1] <= at:
            self._redis_away = next(self._redis)
        begin, end = self._redis_away
        self.kernel.schedule(end if begin <= at else at, self._fail_over, self.kernel.now)

    def _fail_over(self, died_at: float) -> None:
        state = self.core.state
        restored = Restored(
            global_step=state.committed,
            versions=state.lineage.vector(),
            incarnations={x.learner_id: x.incarnation for x in state.roster},
            shards={x.learner_id: x.shard for x in state.roster},
            local_steps={x.learner_id: x.local_step for x in state.roster},
            tokens_merged={name: x.merged for name, x in state.account.items()},
            tokens_processed={name: x.trained for name, x in state.account.items()},
            accounts={name: x.record for name, x in state.account.items()},
            quorum=state.quorum,
            ages_s={x.learner_id: self.kernel.now - died_at for x in state.roster.live()},
        )
        self._lead(state.term + 1, restored)
        for learner in self.learners.values():
            learner.connect()


class SimulatedLearner:
    """One learner id across all its incarnations.

    Schedules and updates only matter at a step boundary, so they wait in queues with their arrival
    times and are not kernel events. A stamp cannot change between two boundaries, so a copy is
    stamped only when it is pulled. Most copies never are.

    Attributes:
        core: the core of the current or most recent process.
        training: the intervals in which the learner had joined and recovered.
        contributions: flattened rows of `CONTRIBUTION_COLUMNS`.
        schedules: unprocessed schedules: arrival in seconds, global step and due fragments.
        num_steps: inner steps of all incarnations.
    """

    # Without slots, attribute access is slower on objects with 30 or more attributes.
    __slots__ = (
        "_arrived", "_bulk_down", "_bulk_up", "_connection", "_copied", "_down", "_ends",
        "_ends_at", "_hub", "_is_beating", "_is_connected", "_is_training", "_kernel", "_pulls",
        "_push_s", "_pushes", "_reports_at", "_retained", "_samples", "_silence_s", "_staleness",
        "_to_leader", "_up", "_update_s", "_updates", "contributions", "core", "incarnation",
        "index", "learner_id", "num_steps", "recovery", "schedules", "training",
    )  # fmt: skip

    def __init__(self, hub: Hub, index: int, timeline: Timeline) -> None:
        self.index = index
        self.learner_id = f"learner-{index}"
        self.core = LearnerCore(num_fragments=hub.run.num_fragments, overlap=hub.run.overlap)
        self.incarnation = Incarnation(0, 0)
        self.recovery = Recovery(hub, self)
        self.training: list[Interval] = []
        self.contributions = array("q")
        self.num_steps = 0
        self._hub = hub
        self._kernel = hub.kernel
        self._to_leader = hub.feed
        self._ends = timeline.ends.data
        self._samples = timeline.samples.data
        rng = source(hub.model, "loss", index)
        self._up, self._down, self._bulk_up, self._bulk_down = (
            Pipe(hub.model, rng) for _ in range(4)
        )
        self._push_s, self._update_s = hub.model.fragment_s(hub.run)
        # Reports prove liveness too, so heartbeats are simulated only in gaps between reports.
        self._silence_s = hub.run.heartbeat_timeout_s / 2
        self.schedules: deque[tuple[float, int, tuple[int, ...]]] = deque()
        self._updates: deque[tuple[float, int, Version]] = deque()
        self._copied: tuple[int, ...] = ()
        self._pushes: dict[int, Stamp] = {}
        self._pulls: dict[int, PullRequest] = {}
        self._arrived: PendingUpdates[tuple[int, Version]] = PendingUpdates()
        self._retained: Retention[Stamp] = Retention()
        self._staleness: dict[int, int] = {}
        self._connection = 0
        self._ends_at = -math.inf
        self._reports_at = math.inf
        self._is_training = self._is_connected = self._is_beating = False
        dawns = {end for _, end in timeline.allocated}
        for begin, end in timeline.alive:
            self._kernel.schedule(begin, self._start, end)
            self._kernel.schedule(end, self._stop, "its chips are due" if end in dawns else "")

    # -- processes and connections ---------------------------------------------------------------

    def _start(self, ends_at: float) -> None:
        self._ends_at = ends_at
        self._reports_at = math.inf
        self.recovery.began_at = self._kernel.now
        self.connect()

    def _stop(self, leave_reason: str) -> None:
        name = self.learner_id
        incarnation = self.incarnation
        self._is_training = False
        self._updates.clear()
        self._arrived.take()
        if self._is_connected:
            self.disconnect()
            self.recovery.end()
            left = ev.LearnerLeft(learner_id=name, incarnation=incarnation, reason=leave_reason)
            self._send(
                left if leave_reason else ev.StreamClosed(learner_id=name, incarnation=incarnation)
            )

    def connect(self) -> None:
        """Joins the run if the learner's process is running and there is a leader."""
        hub = self._hub
        if not hub.term or self._kernel.now >= self._ends_at:
            return
        self.incarnation = hub.admit(self)
        self._is_connected = True
        self._to_leader = hub.feed
        if self._is_training:
            committed = hub.core.state.committed
            self.core.joined(term=hub.term, local_step=0, global_step=committed)
            for fragment in self._retained.on_new_term(self.core, hub.term, committed):
                self._retained.drop(fragment)
        elif self._kernel.now == 0.0:
            self.train(donor=None)
        else:
            self.recovery.fetch_parameters()
        self._keep_alive()

    def disconnect(self) -> None:
        """Disconnects from the leader. Pulls and pushes in flight are lost."""
        del self._hub.connected[self.learner_id]
        self._is_connected = False
        self._connection += 1
        self.schedules.clear()
        self._pushes.clear()
        self._pulls.clear()
        self.recovery.break_off()

    def reopen(self) -> None:
        """Reopens the report stream after the synchronizer closed it on a heartbeat timeout."""
        if self._is_connected:
            self._send(ev.StreamOpened(learner_id=self.learner_id, incarnation=self.incarnation))

    def train(self, donor: SimulatedLearner | None) -> None:
        """Starts stepping from the published copy, with the inner state of ``donor``."""
        hub = self._hub
        now = self._kernel.now
        self.core = LearnerCore(
            num_fragments=hub.run.num_fragments,
            overlap=hub.run.overlap,
            local_step=self.core.local_step,
            versions=dict(enumerate(hub.core.state.lineage.vector())),
        )
        self.core.joined(term=hub.term, local_step=0, global_step=hub.core.state.committed)
        self._updates.clear()
        self._is_training = True
        self._copied = ()
        self._retained = Retention()
        for fragment in range(hub.run.num_fragments):
            self._retained.on_updated(fragment)
        self.training.append((now, self._ends_at))
        if hub.tape is not None:
            gives = None if donor is None else (donor.learner_id, donor.core.local_step)
            hub.tape.begin(self.learner_id, self.core.local_step, shard=self.index, donor=gives)
            for fragment, version in self.core.versions.items():
                hub.tape.applied(self.learner_id, self.core.local_step, fragment, version)
        self._await_step(bisect.bisect_right(self._ends, now))

    def _send(self, event: ev.Event, rank: int = MESSAGE) -> None:
        self._kernel.schedule(self._up.send(self._kernel.now), self._to_leader, event, rank)

    def _keep_alive(self) -> None:
        if not self._is_beating and self._reports_at > self._kernel.now + self._silence_s:
            self._is_beating = True
            self._kernel.at(self._silence_s, self._beat)

    def _beat(self) -> None:
        self._is_beating = False
        if self._is_connected:
            self._send(ev.Heard(learner_id=self.learner_id, incarnation=self.incarnation))
            self._keep_alive()

    # -- the training loop -----------------------------------------------------------------------

    def _await_step(self, position: int) -> None:
        end = self._ends[position] if position < len(self._ends) else math.inf
        self._reports_at = end
        if end < self._ends_at:
            self._kernel.schedule(end, self._cross, position, STEP + self.index)
        self._keep_alive()

    def _cross(self, position: int) -> None:
        """Runs a step boundary: counts the step, applies updates, copies fragments, reports."""
        core = self.core
        now = self._kernel.now
        tape = self._hub.tape
        num_tokens = self._samples[position] * self._hub.model.sequence_length
        if tape is not None:
            share = self._samples[position] / self._hub.model.batch_size
            tape.batch_share(self.learner_id, core.local_step, share)
        self.num_steps += 1
        core.count(num_tokens)
        schedules = self.schedules
        updates = self._updates
        newest = None
        while schedules and schedules[0][0] <= now:
            newest = schedules.popleft()[1:]
        if newest is not None:
            core.due.scheduled(*newest)
        while updates and updates[0][0] <= now:
            _, fragment, version = updates.popleft()
            self._arrived.offer(fragment, (fragment, version))
        undecided = [x.fragment for x in self._pushes.values()] if self._most_retained() else ()
        for fragment, version in self._arrived.take(but=undecided):
            since = self._retained.drop(fragment)
            if since is None and self._keeps_all(fragment):
                since = core.stamp_of_base(fragment)
            self._retained.on_updated(fragment)
            core.applied(fragment, version, since)
            if tape is not None:
                pushed_step = None if since is None else since.local_step
                tape.applied(self.learner_id, core.local_step, fragment, version, pushed_step)
        self._copied = core.due.now()
        core.report(num_tokens=num_tokens, loss=None, step_s=0.0, overhead_s=0.0)
        if self._is_connected and (report := core.take_report()) is not None:
            reported = ev.StepReported(
                self.learner_id,
                self.incarnation,
                report.local_step,
                report.num_steps,
                report.num_tokens,
                report.applied,
            )
            self._send(reported, STEP + self.index)
        self._await_step(position + 1)

    def _most_retained(self) -> int:
        run = self._hub.run
        return most_retained(run.overlap, self.core.due.span) if run.keeps_delayed_steps else 0

    def _keeps_all(self, fragment: int) -> bool:
        return self._hub.run.keeps_delayed_steps and self._retained.is_unpushed(fragment)

    # -- messages from the synchronizer ----------------------------------------------------------

    def announce(self, global_step: int, due: tuple[int, ...]) -> None:
        """Sends a schedule to this learner."""
        self.schedules.append((self._down.send(self._kernel.now), global_step, due))

    def update(self, fragment: int, version: Version) -> None:
        """Sends an update to this learner."""
        arrives_at = self._bulk_down.send(self._kernel.now, self._update_s)
        self._updates.append((arrives_at, fragment, version))

    def pull(self, pull: PullRequest) -> None:
        """Sends a pull to this learner."""
        if self._is_connected:
            arrives_at = self._down.send(self._kernel.now)
            self._kernel.schedule(arrives_at, self._answer, (self._connection, pull))

    def accept(self, key: ev.PushKey) -> None:
        """Records that the synchronizer accepted a push."""
        self.core.accepted(self._pushes.pop(key.global_step))
        del self._pulls[key.global_step]

    def drop(self, key: ev.PushKey) -> None:
        """Cancels a rejected push. If no other push is in flight, the link is free at once."""
        if (stamp := self._pushes.pop(key.global_step, None)) is None:
            return
        pull = self._pulls.pop(key.global_step)
        if self.core.is_on_base(stamp):
            self._retained.drop(key.fragment)
            self._retained.on_dropped(pull)
        if not self._pushes:
            self._bulk_up.free_at = self._kernel.now

    def credit(self, global_step: int, x: ContributionRecord) -> None:
        """Records this learner's contribution to a published round."""
        staleness = self._staleness.pop(global_step)
        row = [global_step, x.base.global_step, x.local_step, x.num_steps, x.num_tokens, staleness]
        self.contributions.fromlist(row)

    def _answer(self, message: tuple[int, PullRequest]) -> None:
        connection, pull = message
        if connection != self._connection:
            return
        name = self.learner_id
        incarnation = self.incarnation
        step = pull.global_step
        core = self.core
        fragment = pull.fragment
        if fragment in self._copied:
            core.copied(core.stamp(fragment))
        else:
            core.forget(fragment)
        answer = self._retained.answer(core, pull, self._most_retained())
        if not isinstance(answer, AnswerPush):
            self._send(
                ev.PullDeclined(
                    learner_id=name, incarnation=incarnation, global_step=step, reason=answer
                )
            )
            return
        stamp = self._pushes[step] = answer.stamp
        self._pulls[step] = pull
        self._retained.drop(fragment)
        has_room = len(self._retained) < self._most_retained()
        self._retained.on_pushed(pull, stamp if has_room else None)
        self._staleness[step] = step - core.global_step
        key = ev.PushKey(name, incarnation, step, fragment)
        counters = answer.counters
        header = ev.PushOpened(
            key, pull.term, stamp.base, stamp.local_step, counters.num_tokens, counters.num_steps
        )
        kernel = self._kernel
        now = self._kernel.now
        begins = now + self._bulk_up.latency_s
        ends = self._bulk_up.send(now, self._push_s)
        kernel.schedule(begins, self._deliver, (step, stamp, header))
        if ends + self._down.latency_s >= now + self._hub.run.push_floor_s:
            # Progress counts only for a push that may be late.
            kernel.schedule(begins, self._progress, (step, stamp, key, 1))
        kernel.schedule(ends, self._deliver, (step, stamp, ev.PushStaged(key)))

    def _progress(self, message: tuple[int, Stamp, ev.PushKey, int]) -> None:
        """Shows a push's progress, often enough that it never counts as stalled."""
        global_step, stamp, key, staged_bytes = message
        if self._pushes.get(global_step) is stamp:
            again_at = self._kernel.now + self._hub.run.push_timeout_s / 2
            self._kernel.schedule(again_at, self._progress, (*message[:3], staged_bytes + 1))
            self._to_leader(ev.PushProgressed(key=key, staged_bytes=staged_bytes))

    def _deliver(self, message: tuple[int, Stamp, ev.Event]) -> None:
        global_step, stamp, event = message
        if self._pushes.get(global_step) is stamp:
            self._to_leader(event)


def usual_recovery_s(model: FleetModel, run: RunSettings) -> float:
    """Returns the seconds that a `Recovery` takes if a donor is free and rounds keep their pace."""
    bit_s = model.params / _free_bits_per_s(model, run)
    inner_s = INNER_STATE_BITS * bit_s if run.num_learners + model.scavenged > 1 else 0.0
    return PARAMETER_BITS * bit_s + inner_s


def _free_bits_per_s(model: FleetModel, run: RunSettings) -> float:
    taken = max(model.fragment_s(run)) * run.num_fragments / (run.sync_interval * model.step)
    return max(1.0 - taken, _LEAST_SHARE) / model.transfer_s(1.0)


class Recovery:
    """Fetches parameters and a donor's inner state for one learner's new processes (paper E.3).

    The learner id also serves as the recovery id. State uses the bandwidth that updates leave free,
    and at least a tenth of the link.

    Attributes:
        done: (seconds, whether a donor's inner state arrived) for each finished recovery.
        relayed_bits: inner state relayed from donors to this learner.
        began_at: when the newest process started, seconds.
    """

    def __init__(self, hub: Hub, learner: SimulatedLearner) -> None:
        self._hub = hub
        self._learner = learner
        self._id = learner.learner_id
        self.done: list[tuple[float, bool]] = []
        self.relayed_bits = self.began_at = 0.0
        self._transfer = self._num_attempts = 0
        self._bits_per_s = _free_bits_per_s(hub.model, hub.run)

    def fetch_parameters(self) -> None:
        """Starts the parameter download of a process that has just joined."""
        model = self._hub.model
        self._num_attempts = 0
        self._after(2 * model.latency + model.params * PARAMETER_BITS / self._bits_per_s, self._ask)

    def begin(self, donor_id: str) -> None:
        """Starts relaying inner state from the donor that the core chose."""
        self._relay(self._hub.learners[donor_id], self._hub.model.params * INNER_STATE_BITS)

    def break_off(self) -> None:
        """Cancels the transfer in flight."""
        self._transfer += 1

    def end(self) -> None:
        """Ends the recovery and notifies the core."""
        self._hub.feed(ev.RecoveryEnded(recovery_id=self._id))
        self.break_off()

    def fail(self, reason: Reason) -> None:
        """Handles a failed attempt: retries, or starts training without inner state."""
        self.break_off()
        if reason is Reason.NO_DONOR or self._num_attempts >= RECOVERY_ATTEMPTS:
            self._after(self._hub.model.latency, lambda: self._finish(None))
        else:
            self._after(2 * self._hub.model.latency, self._ask)

    def _ask(self) -> None:
        hub = self._hub
        self._num_attempts += 1
        asked = ev.RecoveryAsked(
            recovery_id=self._id,
            learner_id=self._id,
            incarnation=self._learner.incarnation,
            known_global_steps=tuple(x.global_step for x in hub.core.state.lineage.vector()),
        )
        hub.feed(asked)

    def _relay(self, donor: SimulatedLearner, left_bits: float) -> None:
        if not left_bits:
            self._finish(donor)
            return
        bits = min(left_bits, self._bits_per_s * self._hub.run.push_floor_s / 2)
        self.relayed_bits += bits
        self._hub.later(
            0.0, ev.DonationProgressed(recovery_id=self._id, learner_id=donor.learner_id)
        )
        self._after(bits / self._bits_per_s, lambda: self._relay(donor, left_bits - bits))

    def _finish(self, donor: SimulatedLearner | None) -> None:
        self.end()
        self.done.append((self._hub.kernel.now - self.began_at, donor is not None))
        self._learner.train(donor)

    def _after(self, seconds: float, what: Callable[[], None]) -> None:
        transfer = self._transfer
        self._hub.kernel.at(seconds, lambda: what() if transfer == self._transfer else None)
