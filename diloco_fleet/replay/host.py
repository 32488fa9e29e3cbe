"""The learners of a replay, which execute the script one action at a time."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Protocol

import torch

from decoupled_diloco.layout import Layout
from decoupled_diloco.v1.trace_pb2 import Apply, TraceEntry
from diloco_fleet.replay.script import Copy, Kind, Train
from diloco_fleet.replay.traces import ProcessId
from learner_client.checkpoint.outline import Tensors
from learner_client.model.inner_state import InnerState
from learner_client.model.parameters import Parameters, write_keeping_steps
from learner_client.sync.carrier import outer_gradient

VECTOR: Final = "vector"
"""Tensor name of a published copy or an outer gradient, fp32 [n]."""

_INNER: Final = "inner."
_MOST_THREADS: Final = 1024


class Trainee(Protocol):
    """Model, inner optimizer and data of one learner process."""

    @property
    def parameters(self) -> Parameters:
        """The model's parameters, initially the seed of the run."""

    @property
    def inner_state(self) -> InnerState:
        """The state besides the parameters that a donor sends or a checkpoint stores."""

    def follow(self, entry: TraceEntry) -> None:
        """Applies a trace entry of kind begin, shard, lease, batch_share, progress or trainer."""

    def step(self, global_step: int) -> int:
        """Trains one inner step and returns its tokens. ``global_step`` is the newest update."""


Trainer = Callable[[], Trainee]
"""Creates a learner process, with the same initial state on every call."""


class Host(Protocol):
    """Runs the learners of a replay."""

    def follow(self, process_id: ProcessId, entry: TraceEntry, brought: Tensors) -> None:
        """Applies a trace entry, given the published copy or state that it needs."""

    def train(self, train: Train) -> None:
        """Trains the given number of inner steps."""

    def copy(self, copy: Copy) -> None:
        """Makes a copy and keeps it."""

    def take(self, copy: Copy) -> Tensors:
        """Returns and releases a copy made earlier."""

    def end(self, process_id: ProcessId) -> None:
        """Forgets a process, but not its copies."""

    def num_tokens(self) -> int:
        """Tokens trained so far."""


def vector_of(parameters: Parameters, layout: Layout, fragment: int) -> torch.Tensor:
    """A copy of one fragment of a model, fp32 [n]."""
    vector = torch.empty(layout.fragments[fragment].num_elements)
    parameters.read_fragment(layout.fragments[fragment], vector)
    return vector


def use_threads(threads: int) -> None:
    """Sets the recorded thread count (0: none recorded), which affects summation order."""
    if threads and threads != torch.get_num_threads():
        torch.set_num_threads(min(threads, _MOST_THREADS))


@dataclass(slots=True)
class _Process:
    trainee: Trainee
    threads: int
    bases: list[torch.Tensor]
    pushed: dict[int, dict[int, torch.Tensor]] = field(default_factory=dict)
    """By fragment and local step, the copies that were pushed since the fragment's last update."""


class LocalHost:
    """A `Host` that runs all learners in this process, one at a time."""

    def __init__(self, trainer: Trainer, layout: Layout) -> None:
        self._trainer = trainer
        self._layout = layout
        self._processes: dict[ProcessId, _Process] = {}
        self._copies: dict[Copy, Tensors] = {}
        self._num_tokens = 0

    def follow(self, process_id: ProcessId, entry: TraceEntry, brought: Tensors) -> None:
        """See `Host`."""
        kind = entry.WhichOneof("kind")
        if kind == "begin":
            self._processes[process_id] = self._begin(entry, brought)
        process = self._processes[process_id]
        if kind == "apply":
            self._apply(process, entry.apply, brought[VECTOR])
        elif kind == "discard":
            for fragment, base in zip(self._layout.fragments, process.bases, strict=True):
                process.trainee.parameters.write_fragment(fragment, base)
        else:
            process.trainee.follow(entry)

    def _apply(self, process: _Process, apply: Apply, published: torch.Tensor) -> None:
        parameters = process.trainee.parameters
        fragment = self._layout.fragments[apply.fragment]
        pushed = process.pushed.pop(apply.fragment, {})
        base = process.bases[apply.fragment]
        process.bases[apply.fragment] = published
        if apply.keeps_all:
            since = parameters.local_view_of(fragment, base)
            write_keeping_steps(parameters, fragment, published, since)
        elif apply.pushed_step:
            write_keeping_steps(parameters, fragment, published, pushed[apply.pushed_step])
        else:
            parameters.write_fragment(fragment, published)

    def _begin(self, entry: TraceEntry, state: Tensors) -> _Process:
        trainee = self._trainer()
        bases = []
        for p, fragment in enumerate(self._layout.fragments):
            if entry.begin.HasField("saved"):
                trainee.parameters.write_fragment(fragment, state[f"local.{p}"])
                bases.append(state[f"base.{p}"])
            else:
                bases.append(vector_of(trainee.parameters, self._layout, p))
        inner = {k.removeprefix(_INNER): v for k, v in state.items() if k.startswith(_INNER)}
        if inner:
            trainee.inner_state.restore({k: v.clone() for k, v in inner.items()})
        return _Process(trainee, entry.begin.platform.threads, bases)

    def train(self, train: Train) -> None:
        """See `Host`."""
        process = self._processes[train.process_id]
        use_threads(process.threads)
        for _ in range(train.num_steps):
            self._num_tokens += process.trainee.step(train.global_step)

    def copy(self, copy: Copy) -> None:
        """See `Host`."""
        process = self._processes[copy.process_id]
        layout = self._layout
        parameters = process.trainee.parameters
        if copy.kind is Kind.PUSH:
            p = copy.number
            base = parameters.local_view_of(layout.fragments[p], process.bases[p])
            local = vector_of(parameters, layout, p)
            process.pushed.setdefault(p, {})[copy.local_step] = local
            self._copies[copy] = {VECTOR: torch.from_numpy(outer_gradient(base, local).dense())}
            return
        state = {_INNER + k: v for k, v in process.trainee.inner_state.capture().items()}
        if copy.kind is Kind.WHOLE:
            for p, base in enumerate(process.bases):
                state[f"local.{p}"] = vector_of(parameters, layout, p)
                state[f"base.{p}"] = base
        self._copies[copy] = state

    def take(self, copy: Copy) -> Tensors:
        """See `Host`."""
        return self._copies.pop(copy)

    def end(self, process_id: ProcessId) -> None:
        """See `Host`."""
        del self._processes[process_id]

    def num_tokens(self) -> int:
        """See `Host`."""
        return self._num_tokens
