"""Executes a script with the synchronizer's merge code, and checks every round."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass

import torch

from decoupled_diloco.codecs import codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason, UsageError
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.tape_pb2 import TapeContribution, TapeRound
from decoupled_diloco.values.versions import Version, digest_of
from diloco_fleet.replay.host import (
    VECTOR,
    Host,
    LocalHost,
    Trainer,
    use_threads,
    vector_of,
)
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
from learner_client.checkpoint.training_state import Tensors
from learner_client.sync.feedback import Feedback, lost_by
from synchronizer_server.fragments.tensors import FragmentStates
from synchronizer_server.merge.fragment_state import FragmentState
from synchronizer_server.tape.reader import Tape, settings_in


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
    script, threads = script_of(tape, until), torch.get_num_threads()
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
        self._instead = instead
        self._settings: dict[int, RunSettings] = {}
        self._host = host or LocalHost(trainer, layout)
        self._uses = Counter(x for action in script.actions for x in needs_of(action))
        self._uses.update(script.final)
        self._states: dict[Name, FragmentState] = {}
        self._taken: dict[Copy, Tensors] = {}
        self._feedback: dict[str, Feedback] = defaultdict(Feedback)
        for p in range(layout.num_fragments):
            state = FragmentState.seeded(vector_of(seed, layout, p))
            self._keep(Name(p, 0, 0), state, state.digest(), "the seed")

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
            return {VECTOR: self._states[of].published}
        if of not in self._taken:
            self._taken[of] = self._host.take(of)
        return self._taken[of]

    def _merge(self, merge: Merge) -> None:
        term, step, p = merge.term.term, merge.round.global_step, merge.round.fragment
        if self._instead is not None:
            self._settings[term] = self._instead(step)
        elif term not in self._settings:
            self._settings[term] = settings_in(merge.term)
        settings, before = self._settings[term], self._states[merge.before]
        use_threads(merge.term.platform.threads)
        states = FragmentStates(self._layout, settings, term)
        states.start([before] * self._layout.num_fragments)  # a round reads only its own fragment
        for item, (copy, base) in zip(merge.round.contributions, merge.pushes, strict=True):
            vector = self._received(merge, item, copy)
            states.accumulate(step, p, vector, item.weight, self._tensors(base).get(VECTOR))
        if merge.round.HasField("rolled_back_to"):
            merged = states.roll_back(step, p, before.published)
        else:
            version = Version(*merge.before[1:], self._script.digests[merge.before])
            merged = states.merge(step, p, version, merge.round.codec)
        names = ", ".join(
            f"{x.process_id.learner_id} at step {x.local_step}" for x, _ in merge.pushes
        )
        what = f"term {term}, from {names or 'a roll-back'}"
        self._keep(name_of(p, term, step), merged.state, merged.update.result.digest, what)

    def _received(self, merge: Merge, item: TapeContribution, copy: Copy) -> torch.Tensor:
        """An outer gradient as the synchronizer decodes it."""
        term, p, sent = merge.term.term, merge.round.fragment, self._tensors(copy)[VECTOR]
        settings, feedback = self._settings[term], self._feedback[item.learner_id]
        owed = feedback.owed(p, term=term, base_step=item.base_step)
        # A real learner has no residual if it never learned that its push was accepted.
        if owed is not None and (item.has_feedback or self._script.synthetic):
            sent = sent + owed
        payload = (up := get_codec(codec_in_force(settings.codec_up, item.codec))).encode(sent)
        if settings.error_feedback:
            lost = lost_by(up.name, sent, payload)
            feedback.accepted(p, term=term, global_step=merge.round.global_step, residual=lost)
        return up.decode(payload, len(sent))

    def _keep(self, name: Name, state: FragmentState, digest: bytes, what: str) -> None:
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
            self._states[name] = state

    def result(self) -> Replayed:
        script = self._script
        states = [self._states[name] for name in script.final]
        recorded = hash_of(script.digests[name] for name in script.final)
        return Replayed(
            layout=self._layout,
            published=[state.published for state in states],
            hash=hash_of(state.digest() for state in states),
            recorded_hash=None if script.synthetic else recorded,
            global_step=script.global_step,
            num_rounds=sum(isinstance(x, Merge) for x in script.actions),
            num_steps=script.num_steps,
            num_tokens=self._host.num_tokens(),
        )
