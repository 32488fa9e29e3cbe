"""Executes a script with the synchronizer's merge code, and checks every round."""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

import numpy as np
import torch

from decoupled_diloco.codecs import codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.kernels import Coded, Floats, Sum, Term, Vector
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.outer import FragmentState, OuterOptimizer
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeContribution, TapeRound
from decoupled_diloco.values.versions import DigestKind, Version, digest_of
from diloco_fleet.compat import torch_merge
from diloco_fleet.compat.plain_flattening import is_plain, mixtures, with_plain_flattening
from diloco_fleet.replay.host import VECTOR, Host, LocalHost, Trainer, use_threads, vector_of
from diloco_fleet.replay.script import (
    Action,
    Copy,
    Follow,
    Merge,
    Name,
    Script,
    Train,
    name_of,
    needs_of,
    script_of,
)
from diloco_fleet.replay.traces import ProcessId
from learner_client.checkpoint.outline import Tensors
from learner_client.model.tensors import floats_of
from learner_client.sync.feedback import Feedback
from synchronizer_server.fragments.merger import (
    SMALL_ELEMENTS,
    Merger,
    ValidatedGradient,
    difference,
)
from synchronizer_server.fragments.updates import Update
from synchronizer_server.merge.accumulate import Summands
from synchronizer_server.tape.reader import Tape, settings_in

_MOST_LOOKALIKES: Final = 64


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Replayed:
    """The result of a replay.

    Attributes:
        layout: layout of the model.
        published: published copy of every fragment, fp32 [n].
        hash: `hash_of` their digests.
        recorded_hash: the hash according to the tape; None for a synthetic tape.
        global_step: global step reached.
        num_rounds: rounds merged, including those that a later term discarded.
        num_steps: inner steps trained, by all learners.
        num_tokens: tokens trained in them.
    """

    layout: Layout
    published: list[torch.Tensor]
    hash: str
    recorded_hash: str | None
    global_step: int
    num_rounds: int
    num_steps: int
    num_tokens: int


def hash_of(digests: Iterable[bytes]) -> str:
    """The hash of a model: SHA-256 (hex) over the digests of its fragments, in order."""
    return digest_of(b"".join(digests)).hex()


def replay(
    tape: Tape,
    trainer: Trainer,
    *,
    settings: RunSettings | Callable[[int], RunSettings] | None = None,
    until: int | None = None,
    on_round: Callable[[TapeRound], None] | None = None,
    host: Host | None = None,
) -> Replayed:
    """Retrains a fleet from its tape.

    Args:
        tape: recorded or synthetic.
        trainer: makes the learners.
        settings: overrides the tape's layout, merge, codecs and outer optimizer. It may be a
            function of the global step, as long as the layout stays the same.
        until: global step at which to stop; the end of the tape by default.
        on_round: called after every round.
        host: where the learners compute; in this process by default.

    Raises:
        DilocoError: NOT_REPLAYABLE or LAYOUT_MISMATCH before anything is trained; REPLAY_DIVERGED
            at the first round that differs from the tape; any error from reading the tape.
    """
    script = script_of(tape, until)
    threads = torch.get_num_threads()
    instead = (lambda _: settings) if isinstance(settings, RunSettings) else settings
    stage = _Stage(script, trainer, instead(0) if instead else tape.settings, instead, host)
    try:
        for action in script.actions:
            stage.do(action)
            if on_round is not None and isinstance(action, Merge):
                on_round(action.round)
    finally:
        use_threads(threads)
    return stage.result()


class _Kept(NamedTuple):
    """A version's state, and the update that produced it in a term that logs gradients.

    Attributes:
        lookalikes: other states that the hub may have had. Two ways of flattening a small fragment
            can round to the same update, and only later rounds show whose momentum was kept.
    """

    state: FragmentState
    update: Update | None = None
    lookalikes: Sequence[FragmentState] = ()


class _Push(NamedTuple):
    """A contribution, its outer gradient as it was received, and its base if it is rebased."""

    item: TapeContribution
    vector: Coded
    base: Name | None


class _Stage:
    """Holds every version, copy and process for as long as an action still needs it."""

    def __init__(
        self,
        script: Script,
        trainer: Trainer,
        first: RunSettings,
        instead: Callable[[int], RunSettings] | None,
        host: Host | None,
    ) -> None:
        seed = trainer().parameters
        self._layout = layout = layout_in(first, seed.tensors)
        if layout.num_fragments != len(script.final):
            raise UsageError(
                Reason.LAYOUT_MISMATCH,
                f"the tape has {len(script.final)} fragments, but this model has "
                f"{layout.num_fragments} with strategy {first.strategy!r}; take another model or "
                "strategy, or a tape with the same number",
            )
        self._script = script
        merges = (x for x in script.actions if isinstance(x, Merge))
        self._may_mix_releases = any(is_plain(x.term.platform) for x in merges)
        self._instead = instead
        self._settings: dict[int, RunSettings] = {}
        self._host = host or LocalHost(trainer, layout)
        self._uses = Counter(x for action in script.actions for x in needs_of(action))
        self._uses.update(script.final)
        self._states: dict[Name, _Kept] = {}
        self._taken: dict[Copy, Tensors] = {}
        self._feedback: dict[str, Feedback[Floats]] = defaultdict(Feedback)
        for p in range(layout.num_fragments):
            state = FragmentState.seeded(floats_of(vector_of(seed, layout, p)))
            self._keep(Name(p, 0, 0), _Kept(state), "the seed")

    def do(self, action: Action) -> None:
        match action:
            case Train():
                self._host.train(action)
            case Copy():
                self._host.copy(action)
            case Follow():
                self._host.follow(action.process_id, action.entry, self._tensors(action.brings))
            case Merge():
                self._merge(action)
        for need in needs_of(action):
            self._uses[need] -= 1
            if self._uses[need]:
                continue
            if isinstance(need, ProcessId):
                self._host.end(need)
            elif isinstance(need, Name):
                del self._states[need]
            else:
                del self._taken[need]

    def _tensors(self, of: Name | Copy | None) -> Tensors:
        if of is None:
            return {}
        if isinstance(of, Name):
            return {VECTOR: torch.from_numpy(self._states[of].state.published)}
        if of not in self._taken:
            self._taken[of] = self._host.take(of)
        return self._taken[of]

    def _merge(self, merge: Merge) -> None:
        term = merge.term.term
        step = merge.round.global_step
        if self._instead is not None:
            self._settings[term] = self._instead(step)
        elif term not in self._settings:
            self._settings[term] = settings_in(merge.term)
        if merge.round.HasField("rolled_back_to"):
            kept = _Kept(FragmentState.seeded(self._states[merge.before].state.published))
        elif merge.term.logs_gradients:
            kept = self._merged(merge)
        else:
            kept = _Kept(self._merged_as_released(merge))
        pushes = (f"{x.process_id.learner_id} at step {x.local_step}" for x, _ in merge.pushes)
        what = f"term {term}, from {', '.join(pushes) or 'a roll-back'}"
        self._keep(name_of(merge.round.fragment, term, step), kept, what)

    def _merged(self, merge: Merge) -> _Kept:
        round_ = merge.round
        name = name_of(round_.fragment, merge.term.term, round_.global_step)
        before = self._states[merge.before]
        is_small = len(before.state.published) <= SMALL_ELEMENTS
        fitting = []
        for merger, gradient in self._gradients(merge):
            for state in (before.state, *before.lookalikes):
                merged = merger.merge(
                    round_.global_step,
                    round_.fragment,
                    Version(*merge.before[1:], state.digest()),
                    state,
                    chosen=round_.codec,
                    compress=False,
                    gradient=gradient,
                    frozen=round_.frozen_pieces,
                )
                if self._digest(name, merged.state) == self._script.digests[name]:
                    fitting.append(merged)
            if fitting and not is_small:
                break
        first, *others = fitting[:_MOST_LOOKALIKES] or [merged]
        return _Kept(first.state, first.update, [other.state for other in others])

    def _gradients(self, merge: Merge) -> Iterator[tuple[Merger, Floats | Sum]]:
        """Yields the round's merged gradient, and then those that shards may have made instead."""
        today = OuterOptimizer.named(self._settings[merge.term.term].outer_optimizer)
        former = with_plain_flattening(today)
        ours, theirs = (former, today) if is_plain(merge.term.platform) else (today, former)
        pushes = zip(merge.round.contributions, merge.pushes, strict=True)
        received = [_Push(item, self._received(merge, item, x), base) for item, (x, base) in pushes]
        merger, gradient = self._summed(merge, received, ours)
        yield merger, gradient
        if self._may_mix_releases and ours is not theirs:
            both = gradient.dense(), self._summed(merge, received, theirs)[1].dense()
            for mixed in mixtures(today, self._layout, merge.round.fragment, *both):
                yield merger, mixed

    def _summed(
        self, merge: Merge, pushes: list[_Push], optimizer: type[OuterOptimizer]
    ) -> tuple[Merger, Sum]:
        term = merge.term.term
        step = merge.round.global_step
        p = merge.round.fragment
        warms_up = merge.term.warms_up_vocabulary
        settings = self._settings[term]
        merger = Merger(self._layout, settings, term, warms_up=warms_up, optimizer=optimizer)
        before = self._states[merge.before]
        for number, group in itertools.groupby(pushes, lambda push: push.item.sum):
            if number:
                self._add_sum(merge, merger, list(group))
                continue
            for item, vector, base in group:
                staged = ValidatedGradient(vector)
                shift = None if base is None else _shift(before, self._states[base].state)
                age = merger.age_of(step, item.base_step)
                momentum = before.state.momentum
                merger.add(step, p, staged, item.weight, shift=shift, momentum=momentum, age=age)
        damping = merge.round.damping or 1.0
        return merger, merger.take_sum(step, damping, skips_flattening=merge.round.skips_flattening)

    def _add_sum(self, merge: Merge, merger: Merger, pushes: list[_Push]) -> None:
        """Adds pushes as their site's relay summed and rounded them."""
        step = merge.round.global_step
        p = merge.round.fragment
        vectors = [push.vector for push in pushes]
        weights = [push.item.weight for push in pushes]
        norms = [merger.norms(p, merger.squares(x, p)) for x in vectors]
        codec_up = self._settings[merge.term.term].codec_up
        up = get_codec(codec_in_force(codec_up, pushes[0].item.codec))
        payload = up.encode(merger.site_sum(p, vectors, weights, norms), compress=False)
        merger.add_site_sum(step, p, up.view(payload, len(vectors[0])), Summands.of(weights, norms))

    def _merged_as_released(self, merge: Merge) -> FragmentState:
        settings = self._settings[merge.term.term]
        use_threads(merge.term.platform.threads)
        contributions = [
            torch_merge.Contribution(
                Sum(self._received(merge, item, copy)).dense(),
                item.weight,
                None if base is None else self._states[base].state.published,
            )
            for item, (copy, base) in zip(merge.round.contributions, merge.pushes, strict=True)
        ]
        return torch_merge.merge(
            self._layout.fragments[merge.round.fragment],
            settings,
            self._states[merge.before].state,
            contributions,
            get_codec(codec_in_force(settings.codec_down, merge.round.codec)),
        )

    def _received(self, merge: Merge, item: TapeContribution, copy: Copy) -> Coded:
        """Returns an outer gradient as the synchronizer received it."""
        term = merge.term.term
        p = merge.round.fragment
        sent = floats_of(self._tensors(copy)[VECTOR])
        settings = self._settings[term]
        feedback = self._feedback[item.learner_id]
        owed = feedback.take(p, term=term, base_step=item.base_step)
        # A real learner has no residual if it never learned that its push was accepted.
        is_owed = item.has_feedback or self._script.synthetic
        up = get_codec(codec_in_force(settings.codec_up, item.codec))
        lost = np.empty_like(sent) if settings.error_feedback else None
        decay = settings.error_feedback_decay
        vector = Sum(sent, Term(owed, decay)) if is_owed and owed is not None else Sum(sent)
        payload = up.encode(vector, residual=lost, compress=False)
        if lost is not None:
            feedback.keep(p, term=term, global_step=merge.round.global_step, residual=lost)
        return up.view(payload, len(sent))

    def _digest(self, name: Name, state: FragmentState) -> bytes:
        """Returns the digest of a state, of the kind that the tape has for this version."""
        return state.digest(DigestKind.of(self._script.digests[name]))

    def _keep(self, name: Name, kept: _Kept, what: str) -> None:
        digest = self._digest(name, kept.state)
        recorded = self._script.digests[name]
        if digest != recorded and not self._script.synthetic:
            raise DilocoError(
                Reason.REPLAY_DIVERGED,
                f"round {name.global_step} is the first that differs ({what}): fragment "
                f"{name.fragment} has digest {digest.hex()[:16]}, on the tape "
                f"{recorded.hex()[:16]}; replay with the software and the kind of processor that "
                "`diloco tape stats` names; if these are the same, suspect the machines of that "
                "round",
                global_step=name.global_step,
            )
        if self._uses[name]:
            self._states[name] = kept

    def result(self) -> Replayed:
        script = self._script
        states = {name: self._states[name].state for name in script.final}
        recorded = hash_of(script.digests[name] for name in script.final)
        return Replayed(
            layout=self._layout,
            published=[torch.from_numpy(state.published) for state in states.values()],
            hash=hash_of(self._digest(*item) for item in states.items()),
            recorded_hash=None if script.synthetic else recorded,
            global_step=script.global_step,
            num_rounds=sum(isinstance(x, Merge) for x in script.actions),
            num_steps=script.num_steps,
            num_tokens=self._host.num_tokens(),
        )


def _shift(newest: _Kept, base: FragmentState) -> Vector:
    """Returns the shift of a push on an older base, as `shift_to` computes it."""
    update = newest.update
    if update is not None and update.base is not None and base.is_version(update.base):
        return update.vector()
    return difference(newest.state.published, base.published)
