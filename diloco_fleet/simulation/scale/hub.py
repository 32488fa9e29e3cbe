"""The synchronizer of a simulated fleet: the real core, with simulated delays for its effects."""

from __future__ import annotations

import math
from array import array
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from decoupled_diloco.settings import RunSettings
from decoupled_diloco.values.versions import DIGEST_BYTES, Incarnation, Version
from diloco_fleet.simulation.kernel import Kernel
from diloco_fleet.simulation.scale.interfaces import LearnerEndpoint
from diloco_fleet.simulation.scale.link import TIMER
from diloco_fleet.simulation.scale.model import FleetModel
from diloco_fleet.simulation.scale.outages import episodes
from diloco_fleet.simulation.scale.timeline import on_grid, source
from learner_client.core.learner_core import PullRequest
from synchronizer_server.core import effects as ef
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore

if TYPE_CHECKING:
    from synchronizer_server.tape.synthetic import SyntheticTape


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
        self.kernel, self.model, self.run, self.tape = kernel, model, run, tape
        self.learners: dict[str, LearnerEndpoint] = {}
        self.connected: dict[str, LearnerEndpoint] = {}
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
        kernel, tape, carry_out = self.kernel, self.tape, self._carry_out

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

    def admit(self, learner: LearnerEndpoint) -> Incarnation:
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
        if self.model.loss:
            for learner in self.connected.values():
                learner.announce(schedule)
        else:  # without packet loss, it reaches all learners at the same time
            arrival = (self.kernel.now + on_grid(self.model.latency), schedule)
            for learner in self.connected.values():
                learner.schedules.append(arrival)

    def _pull(self, effect: ef.SendPull) -> None:
        request, step = self._request, effect.global_step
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
        self.term, self._tick_at, self._request = term, math.inf, None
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
        self.term, self._tick_at = 0, math.inf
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
            tokens_merged={x.learner_id: x.num_tokens_merged for x in state.roster},
            quorum=state.quorum,
            ages_s={x.learner_id: self.kernel.now - died_at for x in state.roster.live()},
        )
        self._lead(state.term + 1, restored)
        for learner in self.learners.values():
            learner.connect()
