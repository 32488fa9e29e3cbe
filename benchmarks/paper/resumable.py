"""Training jobs that can be saved between any two actions, and continued bit for bit."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from benchmarks.paper.fused_step import FusedTrainee
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.values.versions import Version
from diloco_fleet.replay.host import LocalHost, _Process
from diloco_fleet.replay.run import _Kept, _Stage
from diloco_fleet.replay.script import Copy, Train, needs_of, script_of
from synchronizer_server.fragments.updates import Update
from synchronizer_server.tape.reader import Tape

State = Mapping[str, Any]
"""Nested, with the kinds of values that `flatten` takes."""


class DataParallelJob:
    """One model that takes the whole batch. An action is a step.

    Attributes:
        num_actions: of the whole job.
        num_batches: the most that it reads from one data shard.
        fingerprint: equal for jobs with equal actions.
    """

    def __init__(self, trainee: FusedTrainee, num_steps: int) -> None:
        self.num_actions = self.num_batches = num_steps
        self.fingerprint = f"{num_steps} steps"
        self._trainee = trainee
        self._num_tokens = 0

    def act(self, index: int) -> None:
        """Takes the next action, which has this number."""
        self._num_tokens += self._trainee.step(index)

    def num_tokens(self) -> int:
        """Returns the tokens trained so far."""
        return self._num_tokens

    def weights(self) -> Tensor:
        """Returns the model, fp32 [n]."""
        return self._trainee.weights

    def state_dict(self) -> State:
        """Returns the state, which is valid until the next action."""
        return {"trainee": self._trainee.state_dict(), "num_tokens": self._num_tokens}

    def load_state_dict(self, state: State, num_done: int) -> None:
        """Continues a new job from the state that it had after this many actions."""
        self._trainee.load_state_dict(state["trainee"])
        self._num_tokens = state["num_tokens"]


class FleetJob(_Stage):
    """The replay of a synthetic tape, with the methods and attributes of `DataParallelJob`.

    `replay` cannot pause, so this extends its stage. The tape must not use error feedback.
    """

    def __init__(self, tape: Tape, trainer: Callable[[], FusedTrainee]) -> None:
        assert not tape.settings.error_feedback, "its residuals are not saved"
        script = script_of(tape)
        super().__init__(script, trainer, tape.settings, None, None)
        self._host: _SavingHost = _SavingHost(trainer, self._layout)
        self._published = trainer()
        self.num_actions = len(script.actions)
        self.num_batches = max(x.local_step for x in script.actions if isinstance(x, Copy))
        steps = [x for x in enumerate(script.actions) if isinstance(x[1], Train)]
        self.fingerprint = hashlib.sha256(repr(steps).encode()).hexdigest()

    def act(self, index: int) -> None:
        self.do(self._script.actions[index])

    def num_tokens(self) -> int:
        return self._host.num_tokens()

    def weights(self) -> Tensor:
        """Returns the newest published copy."""
        for name in sorted(self._states):
            published = torch.from_numpy(self._states[name].state.published)
            self._published.write_fragment(self._layout.fragments[name.fragment], published)
        return self._published.weights

    def state_dict(self) -> State:
        return {
            "versions": {repr(name): _saved(x) for name, x in self._states.items()},
            "taken": {repr(copy): x for copy, x in self._taken.items()},
            "host": self._host.state_dict(),
        }

    def load_state_dict(self, state: State, num_done: int) -> None:
        actions = self._script.actions
        keys = {repr(x): x for x in (*self._uses, *(x for x in actions if isinstance(x, Copy)))}
        self._uses.subtract(x for action in actions[:num_done] for x in needs_of(action))
        self._states = {keys[name]: _loaded(x) for name, x in state["versions"].items()}
        self._taken = {keys[copy]: x for copy, x in state["taken"].items()}
        self._host.load_state_dict(state["host"], keys)


class _SavingHost(LocalHost):
    """A host of `FusedTrainee` processes, which saves each process and copy under its repr."""

    def state_dict(self) -> State:
        return {
            "processes": {
                repr(process_id): (x.trainee.state_dict(), x.threads, x.bases, x.pushed)
                for process_id, x in self._processes.items()
            },
            "copies": {repr(copy): x for copy, x in self._copies.items()},
            "num_tokens": self._num_tokens,
        }

    def load_state_dict(self, state: State, keys: Mapping[str, Any]) -> None:
        for process_id, (own, *rest) in state["processes"].items():
            trainee = self._trainer()
            trainee.load_state_dict(own)
            self._processes[keys[process_id]] = _Process(trainee, *rest)
        self._copies = {keys[copy]: x for copy, x in state["copies"].items()}
        self._num_tokens = state["num_tokens"]


def _saved(kept: _Kept) -> State:
    vectors = {name: torch.tensor(x) for name, x in kept.state.all_named().items()}
    saved = {"vectors": vectors, "is_fresh": kept.state.is_fresh}
    if update := kept.update:
        versions = [(x.term, x.global_step, x.digest.hex()) for x in (update.base, update.result)]
        payload = torch.frombuffer(bytearray(update.payload), dtype=torch.uint8)
        saved["update"] = update.fragment, versions, update.codec, payload
    return saved


def _loaded(saved: State) -> _Kept:
    vectors = {name: x.numpy() for name, x in saved["vectors"].items()}
    state = FragmentState.from_named(vectors, is_fresh=saved["is_fresh"])
    if "update" not in saved:
        return _Kept(state)
    fragment, versions, codec, payload = saved["update"]
    base, result = (Version(term, step, bytes.fromhex(digest)) for term, step, digest in versions)
    update = Update(
        fragment=fragment,
        base=base,
        result=result,
        codec=codec,
        num_elements=len(state.published),
        payload=payload.numpy().tobytes(),
    )
    return _Kept(state, update)
