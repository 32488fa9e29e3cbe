"""Learners in lockstep with the synchronizer's real core and merge, without a network or a store.

A fleet can be forked, so experiments share the training that precedes their faults.
"""

import copy
from collections import deque
from dataclasses import dataclass, field

import torch

from benchmarks.harness.sites import Site
from benchmarks.paper.fused_step import FusedTrainee
from decoupled_diloco.codecs import get_codec
from decoupled_diloco.errors import HARMFUL, Reason
from decoupled_diloco.kernels import Sum
from decoupled_diloco.layout import layout_in
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.v1.trace_pb2 import ShardPlace, TraceEntry
from decoupled_diloco.values.versions import Incarnation, Version
from diloco_fleet.replay.host import vector_of
from learner_client.model.parameters import ModuleParameters, write_keeping_steps
from learner_client.train.evaluate import evaluate
from learner_client.train.model import Model
from learner_client.train.setup import Setup
from synchronizer_server.core import effects as fx
from synchronizer_server.core import events as ev
from synchronizer_server.core.state import Restored
from synchronizer_server.core.synchronizer import SynchronizerCore
from synchronizer_server.fragments.merger import Merger, ValidatedGradient
from synchronizer_server.leader.health.peers import PeerMonitor
from synchronizer_server.stats.run_warnings import RunWarnings


@dataclass(slots=True)
class Member:
    """A learner.

    Attributes:
        counts_from: by fragment, the local step after which the work of its next push begins.
        bases: by fragment, the published copy that it has applied last.
        settled_at: by fragment, the newest global step that has merged or overwritten its work.
        site: how it trains.
        cut_off_at: the global step at which it lost its connection; None while it has one.
        accepted: by fragment, the local step and the weights of a push that awaits its update.
    """

    trainee: FusedTrainee
    counts_from: list[int]
    bases: list[torch.Tensor]
    settled_at: list[int]
    site: Site = field(default_factory=Site)
    cut_off_at: int | None = None
    accepted: dict[int, tuple[int, torch.Tensor]] = field(default_factory=dict)
    local_step: int = 0
    loss: float = 0.0


class _Warnings(RunWarnings):
    """Collects the subjects of warnings, and logs nothing."""

    def __init__(self) -> None:
        self.subjects: set[str] = set()

    def warn(self, reason: Reason, subject: str, message: str) -> None:
        self.subjects.add(subject)

    def resolve(self, reason: Reason, subject: str) -> None:
        pass


class LockstepFleet:
    """A run in which an ordinary inner step takes one second.

    Args:
        setup: the run, the model and the data.
        delay: seconds from a push to its update; less than H.

    Attributes:
        is_guarded: if False, rounds are not damped and learners are not judged.
        keeps_work: if False, an update overwrites a learner that its round has left out.
        num_damped: rounds that were damped.
        quarantined: learners that were ever quarantined.
        named: learners that were ever the subject of a warning.
    """

    def __init__(self, setup: Setup, delay: int = 0) -> None:
        self.setup = setup
        self.is_guarded = True
        self.keeps_work = True
        self._delay = delay
        self._in_flight: dict[int, int] = {}
        self._refused: set[tuple[str, int]] = set()
        self.local_step = self.num_damped = 0
        self.quarantined: set[str] = set()
        self._warnings = _Warnings()
        self.named = self._warnings.subjects
        self._model = setup.build_model()
        self._term = 0
        self._parameters = ModuleParameters(self._model)
        self._layout = layout = layout_in(setup.run, self._parameters.tensors)
        seed = [vector_of(self._parameters, layout, x.index).numpy() for x in layout.fragments]
        self.states = [FragmentState.seeded(x) for x in seed]
        self._versions = [Version(1, 0, x.digest()) for x in self.states]
        self._staged: dict[ev.PushKey, ValidatedGradient] = {}
        self._tokens_per_step = setup.trainer.batch_size * setup.trainer.sequence_length
        self.members: dict[str, Member] = {}
        for shard in range(setup.run.num_learners):
            bases = list(map(torch.from_numpy, seed))
            member = Member(FusedTrainee(setup), [0] * len(seed), bases, [0] * len(seed))
            self.members[f"learner-{shard}"] = member
            member.trainee.follow(TraceEntry(shard=ShardPlace(shard=shard)))
        self.start_leader()

    @property
    def global_step(self) -> int:
        """The newest published round."""
        return max(x.global_step for x in self._versions)

    @property
    def _schedule_step(self) -> int:
        """The step by which the learners set their learning rate."""
        return self.global_step

    def fork(self, *, is_guarded: bool = True) -> LockstepFleet:
        """Returns an independent copy."""
        shared = self.setup, self._layout, self._model, self._parameters, self._merger, *self.states
        twin = copy.deepcopy(self, {id(x): x for x in shared})
        twin.is_guarded = is_guarded
        return twin

    def start_leader(self) -> None:
        """Begins a term with a leader that knows only the published versions."""
        self._term = term = self._term + 1
        run = self.setup.run
        self._life = Incarnation(term, term)
        restored = Restored(
            global_step=self.global_step, versions=tuple(self._versions), quorum=run.quorum,
            incarnations={}, shards={}, local_steps={}, tokens_merged={},
        )  # fmt: skip
        self._core = SynchronizerCore(
            run, term=term, num_fragments=len(self.states), restored=restored, now=self.local_step
        )
        self._merger = Merger(self._layout, run, term)
        self._peers = PeerMonitor(self._core.state, self._warnings, self._handle)
        for shard, name in enumerate(self.members):
            self._handle(ev.LearnerJoined(learner_id=name, incarnation=self._life, shard=shard))
            self._handle(ev.StreamOpened(learner_id=name, incarnation=self._life))

    def remove(self, name: str) -> None:
        """Ends a learner for good."""
        del self.members[name]
        self._handle(ev.LearnerLeft(learner_id=name, incarnation=self._life, reason="preempted"))

    def connect(self, name: str, *, is_connected: bool) -> None:
        """Cuts a learner off, or lets it return with the updates that it has missed. Idempotent."""
        member = self.members[name]
        if is_connected == (member.cut_off_at is None):
            return
        member.cut_off_at = None if is_connected else self._schedule_step
        event = ev.StreamOpened if is_connected else ev.StreamClosed
        self._handle(event(learner_id=name, incarnation=self._life))
        for fragment in range(len(self.states)) if is_connected else ():
            self._update(name, fragment)

    def train(self) -> None:
        """Has every learner train for a second, unknown to the leader."""
        self.local_step += 1
        for member in self.members.values():
            step = member.cut_off_at or self._schedule_step
            for _ in range(member.site.speed):
                member.local_step += 1
                member.loss = member.site.train(member.trainee, step)
        self._deliver_updates()

    def run_rounds(self, count: int) -> None:
        """Trains and reports until this many more rounds are published."""
        end = self.global_step + count
        while self.global_step < end:
            self.train()
            for name, member in self._connected().items():
                report = ev.StepReported(
                    learner_id=name,
                    incarnation=self._life,
                    local_step=member.local_step,
                    num_steps=member.site.speed,
                    num_tokens=member.site.speed * self._tokens_per_step,
                    loss=member.loss,
                )
                self._handle(report)
                if self.is_guarded and (learner := self._core.state.roster.find(name)):
                    self._peers.on_step(learner)

    def apply(self, member: Member, fragment: int) -> None:
        """Overwrites a learner's fragment with the published copy."""
        member.accepted.pop(fragment, None)
        member.counts_from[fragment] = member.local_step
        member.settled_at[fragment] = self._versions[fragment].global_step
        member.bases[fragment] = published = torch.from_numpy(self.states[fragment].published)
        member.trainee.write_fragment(self._layout.fragments[fragment], published)

    def _connected(self) -> dict[str, Member]:
        return {name: x for name, x in self.members.items() if x.cut_off_at is None}

    def _update(self, name: str, p: int) -> None:
        member = self.members[name]
        is_harmful = self._core.state.quarantine.is_held(name) or (name, p) in self._refused
        self._refused.discard((name, p))
        kept = member.accepted.pop(p, None)
        if kept is None and self.keeps_work and not is_harmful:
            kept = member.counts_from[p], member.bases[p]
        if kept is None or not self.setup.run.keeps_delayed_steps:
            self.apply(member, p)
            return
        member.counts_from[p], since = kept
        member.bases[p] = published = torch.from_numpy(self.states[p].published)
        write_keeping_steps(member.trainee, self._layout.fragments[p], published, since)

    def _deliver_updates(self) -> None:
        for fragment in [p for p, due in self._in_flight.items() if due <= self.local_step]:
            del self._in_flight[fragment]
            for name in self._connected():
                self._update(name, fragment)

    def published_model(self) -> Model:
        """Returns the published copy, in a model that the next call overwrites."""
        for fragment, state in zip(self._layout.fragments, self.states, strict=True):
            self._parameters.write_fragment(fragment, torch.from_numpy(state.published))
        return self._model

    def held_out_loss(self, max_tokens: int) -> float:
        """Measures the published model, in nats per token."""
        model = self.published_model()
        tokens = self.setup.corpus.held_out
        length = self.setup.trainer.sequence_length
        return evaluate(
            model, tokens, sequence_length=length, max_tokens=max_tokens, batch_size=128
        ).loss

    def _handle(self, event: ev.Event) -> None:
        events = deque([event])
        while events:
            for effect in self._core.handle(events.popleft(), self.local_step):
                events.extend(self._carry_out(effect))

    def _carry_out(self, effect: fx.Effect) -> list[ev.Event]:
        match effect:
            case fx.SendPull(learner_id=name, global_step=step, fragment=fragment):
                return self._push(ev.PushKey(name, self._life, step, fragment))
            case fx.AcceptPush(key=key, weight=weight):
                staged = self._staged.pop(key)
                momentum = self.states[key.fragment].momentum
                self._merger.add(key.global_step, key.fragment, staged, weight, momentum=momentum)
                self._peers.on_accepted(key, staged.sample)
                member = self.members[key.learner_id]
                pushed = vector_of(member.trainee, self._layout, key.fragment)
                member.accepted[key.fragment] = member.local_step, pushed
                member.settled_at[key.fragment] = key.global_step
            case fx.AnswerPush():
                self._staged.pop(effect.key, None)
                if effect.reason in HARMFUL:
                    self._refused.add((effect.key.learner_id, effect.key.fragment))
            case fx.MergeRound():
                return [self._merge(effect.global_step, effect.fragment)]
            case fx.PersistRound():
                return [ev.RoundPersisted(global_step=effect.summary.global_step)]
            case fx.PublishRound():
                self._peers.on_published(effect.summary, self._layout)
                self._in_flight[effect.summary.fragment] = self.local_step + self._delay
                self._deliver_updates()
            case fx.QuarantineChanged():
                self.quarantined.add(effect.learner_id)
        return []

    def _push(self, key: ev.PushKey) -> list[ev.Event]:
        member = self.members[key.learner_id]
        p = key.fragment
        codec = self.setup.run.codec_up
        local = vector_of(member.trainee, self._layout, p).numpy()
        payload = get_codec(codec).encode(Sum(self.states[p].published - local))
        self._staged[key], norm = self._merger.decode(codec, payload, p)
        num_steps = member.local_step - member.counts_from[p]
        header = ev.PushOpened(
            key=key,
            term=self._term,
            base=self._versions[p],
            local_step=member.local_step,
            num_steps=num_steps,
            num_tokens=num_steps * self._tokens_per_step,
            num_missed=self._count_missed(member, p),
        )
        return [header, ev.PushStaged(key=key, norm=norm)]

    def _count_missed(self, member: Member, p: int) -> int:
        return (self._versions[p].global_step - member.settled_at[p]) // len(self.states)

    def _merge(self, step: int, p: int) -> ev.RoundMerged:
        round_ = self._core.state.round(step)
        assert round_ is not None, "a round is in flight until it is published"
        assert len(round_.accepted) + len(round_.dropped) == len(round_.live), "all keep in step"
        damping = round_.damping if self.is_guarded else 1.0
        self.num_damped += damping < 1
        gradient = self._merger.take_sum(step, damping)
        merged = self._merger.merge(step, p, self._versions[p], self.states[p], gradient=gradient)
        self.states[p] = merged.state
        self._versions[p] = merged.update.result
        return ev.RoundMerged(global_step=step, version=merged.update.result)
