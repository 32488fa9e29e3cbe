"""A learner of a simulated fleet: the real core, driven by a timeline over simulated links."""

from __future__ import annotations

import bisect
import math
from array import array
from collections import deque

from decoupled_diloco.values.versions import Incarnation, Version
from diloco_fleet.simulation.scale.hub import Hub
from diloco_fleet.simulation.scale.interfaces import LearnerEndpoint
from diloco_fleet.simulation.scale.link import MESSAGE, STEP, Pipe
from diloco_fleet.simulation.scale.recovery import Recovery
from diloco_fleet.simulation.scale.timeline import Span, Timeline, source
from learner_client.core.learner_core import AnswerPush, LearnerCore, PullRequest, Stamp
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import ContributionRecord


class SimulatedLearner:
    """One learner id across all its incarnations.

    Schedules and updates only matter at a step boundary, so they wait in queues with their arrival
    times and are not kernel events. A stamp cannot change between two boundaries, so a copy is
    stamped only when it is pulled. Most copies never are.

    Attributes:
        core: the core of the current or most recent process.
        training: the spans in which the learner had joined and recovered.
        contributions: flattened rows of `CONTRIBUTION_COLUMNS`.
        schedules: unprocessed schedules, each with its arrival time in seconds.
        num_steps: inner steps of all incarnations.
    """

    # Without slots, attribute access is slower on objects with 30 or more attributes.
    __slots__ = (
        "_bulk_down", "_bulk_up", "_connection", "_copied", "_down", "_ends", "_ends_at", "_hub",
        "_is_beating", "_is_connected", "_is_training", "_kernel", "_push_s", "_pushes",
        "_reports_at", "_samples", "_silence_s", "_staleness", "_to_leader", "_up", "_update_s",
        "_updates", "contributions", "core", "incarnation", "index", "learner_id", "num_steps",
        "recovery", "schedules", "training",
    )  # fmt: skip

    def __init__(self, hub: Hub, index: int, timeline: Timeline) -> None:
        self.index, self.learner_id = index, f"learner-{index}"
        self.core = LearnerCore(num_fragments=hub.run.num_fragments, overlap=hub.run.overlap)
        self.incarnation = Incarnation(0, 0)
        self.recovery = Recovery(hub, self)
        self.training: list[Span] = []
        self.contributions = array("q")
        self.num_steps = 0
        self._hub, self._kernel = hub, hub.kernel
        self._to_leader = hub.feed
        self._ends, self._samples = timeline.ends.data, timeline.samples.data
        rng = source(hub.model, "loss", index)
        self._up, self._down, self._bulk_up, self._bulk_down = (
            Pipe(hub.model, rng) for _ in range(4)
        )
        self._push_s, self._update_s = hub.model.fragment_s(hub.run)
        # Reports prove liveness too, so heartbeats are simulated only in gaps between reports.
        self._silence_s = hub.run.heartbeat_timeout_s / 2
        self.schedules: deque[tuple[float, ef.SendSchedule]] = deque()
        self._updates: deque[tuple[float, int, Version]] = deque()
        self._copied: tuple[int, ...] = ()
        self._pushes: dict[int, Stamp] = {}
        self._staleness: dict[int, int] = {}
        self._connection = 0
        self._ends_at, self._reports_at = -math.inf, math.inf
        self._is_training = self._is_connected = self._is_beating = False
        dawns = {end for _, end in timeline.allocated}
        for begin, end in timeline.alive:
            self._kernel.schedule(begin, self._start, end)
            self._kernel.schedule(end, self._stop, "its chips are due" if end in dawns else "")

    # -- processes and connections ---------------------------------------------------------------

    def _start(self, ends_at: float) -> None:
        self._ends_at, self._reports_at = ends_at, math.inf
        self.recovery.began_at = self._kernel.now
        self.connect()

    def _stop(self, leave_reason: str) -> None:
        name, incarnation = self.learner_id, self.incarnation
        self._is_training = False
        self._updates.clear()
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
        self.incarnation, self._is_connected = hub.admit(self), True
        self._to_leader = hub.feed
        if self._is_training:
            self.core.joined(term=hub.term, local_step=0, global_step=hub.core.state.committed)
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
        self.recovery.break_off()

    def reopen(self) -> None:
        """Reopens the report stream after the synchronizer closed it on a heartbeat timeout."""
        if self._is_connected:
            self._send(ev.StreamOpened(learner_id=self.learner_id, incarnation=self.incarnation))

    def train(self, donor: LearnerEndpoint | None) -> None:
        """Starts stepping from the published copy, with the inner state of ``donor``."""
        hub, now = self._hub, self._kernel.now
        self.core = LearnerCore(
            num_fragments=hub.run.num_fragments,
            overlap=hub.run.overlap,
            local_step=self.core.local_step,
            versions=dict(enumerate(hub.core.state.lineage.vector())),
        )
        self.core.joined(term=hub.term, local_step=0, global_step=hub.core.state.committed)
        self._updates.clear()
        self._is_training, self._copied = True, ()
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
        core, now, tape = self.core, self._kernel.now, self._hub.tape
        num_tokens = self._samples[position] * self._hub.model.sequence_length
        if tape is not None:
            share = self._samples[position] / self._hub.model.batch_size
            tape.batch_share(self.learner_id, core.local_step, share)
        self.num_steps += 1
        core.count(num_tokens)
        schedules, updates, newest = self.schedules, self._updates, None
        while schedules and schedules[0][0] <= now:
            newest = schedules.popleft()[1]
        if newest is not None:
            core.due.scheduled(newest.global_step, newest.due_fragments)
        while updates and updates[0][0] <= now:
            _, fragment, version = updates.popleft()
            core.applied(fragment, version)
            if tape is not None:
                tape.applied(self.learner_id, core.local_step, fragment, version)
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

    # -- messages from the synchronizer ----------------------------------------------------------

    def announce(self, schedule: ef.SendSchedule) -> None:
        """Sends a schedule to this learner."""
        self.schedules.append((self._down.send(self._kernel.now), schedule))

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

    def drop(self, key: ev.PushKey) -> None:
        """Cancels a rejected push. If no other push is in flight, the link is free at once."""
        if self._pushes.pop(key.global_step, None) is not None and not self._pushes:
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
        name, incarnation, step = self.learner_id, self.incarnation, pull.global_step
        core, fragment = self.core, pull.fragment
        if fragment in self._copied:
            core.copied(core.stamp(fragment))
        else:
            core.forget(fragment)
        answer = core.pull(pull)
        if not isinstance(answer, AnswerPush):
            why = answer.reason
            self._send(
                ev.PullDeclined(
                    learner_id=name, incarnation=incarnation, global_step=step, reason=why
                )
            )
            return
        stamp = self._pushes[step] = answer.stamp
        self._staleness[step] = step - core.global_step
        key = ev.PushKey(name, incarnation, step, fragment)
        counters = answer.counters
        header = ev.PushOpened(
            key, pull.term, stamp.base, stamp.local_step, counters.num_tokens, counters.num_steps
        )
        kernel, now = self._kernel, self._kernel.now
        begins, ends = now + self._bulk_up.latency_s, self._bulk_up.send(now, self._push_s)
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
