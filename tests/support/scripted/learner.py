"""One learner of a scripted fleet, and what the fleet is."""

import asyncio
import contextlib
import math
import random
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch

from decoupled_diloco.settings import RunSettings
from learner_client import Learner, OptimizerState
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.training_state import (
    SavedLearner,
    TrainingState,
    load_training_state,
)
from learner_client.core.connection import Change
from learner_client.data.mixture import Mixture
from learner_client.monitoring.journal import LearnerJournal
from learner_client.train.model import Model, build_model, token_loss
from learner_client.train.model_config import ModelConfig
from learner_client.transport.grpc import GrpcTransport
from learner_client.transport.runtime import Runtime
from tests.simulation.harness.environment import Environment
from tests.simulation.harness.loop import Process
from tests.simulation.harness.rpc import Channel
from tests.support.learner.one_thread import TrainingThread
from tests.support.run_settings import paper_settings

SMALL_MODEL: Final = ModelConfig(
    vocab_size=32,
    sequence_length=16,
    num_layers=1,
    hidden_size=16,
    num_heads=2,
    intermediate_size=32,
)
"""About 3000 parameters: an inner step takes milliseconds."""
_SETTINGS: Final = paper_settings(num_fragments=6, sync_interval=6)


@dataclass(frozen=True, slots=True, kw_only=True)
class FleetSpec:
    """The configuration of a scripted fleet, apart from its schedule.

    Attributes:
        seed: models, data, jitter and ids of requests come from it.
        settings: settings of the run; ``num_learners`` says how many there may be.
        model: shape of the model.
        batch_sizes: sequences per inner step of each learner, in turn.
        learning_rate: of the inner AdamW.
        recover: what learners begin with, as for ``Learner``; with ``peer`` a learner that joins is
            there once a peer has made its next step.
        snapshots: directory of the learners' parts of snapshots; without it they take no part.
        mixture: named sources to lease instead of the unnamed one.
    """

    seed: int = 0
    settings: RunSettings = _SETTINGS
    model: ModelConfig = SMALL_MODEL
    batch_sizes: tuple[int, ...] = (4,)
    learning_rate: float = 3e-3
    recover: str = "params"
    snapshots: Path | None = None
    mixture: Mixture | None = None


def token_batch(spec: FleetSpec, shard: int, local_step: int) -> torch.Tensor:
    """The batch of one inner step: int64 ``[B, T + 1]``, a noisy walk over the vocabulary.

    Depends on seed, shard and local step alone, so that a learner that comes back continues with
    its data where it was.
    """
    size = spec.batch_sizes[shard % len(spec.batch_sizes)]
    return _walk(spec, f"batch {spec.seed} {shard} {local_step}", size)


def _walk(spec: FleetSpec, name: str, size: int) -> torch.Tensor:
    length, vocab_size = spec.model.sequence_length, spec.model.vocab_size
    generator = torch.Generator().manual_seed(random.Random(name).getrandbits(60))
    start = torch.randint(vocab_size, (size, 1), generator=generator)
    strides = torch.randint(1, 3, (size, length), generator=generator)
    return torch.cat((start, start + strides.cumsum(1)), dim=1) % vocab_size


def leased_batch(spec: FleetSpec, samples: Iterable[tuple[int, int]]) -> torch.Tensor:
    """The batch of leased samples: int64 ``[B, T + 1]``; one sample is the same in every epoch."""
    rows = [_walk(spec, f"sample {spec.seed} {index}", 1) for _, index in samples]
    return torch.cat(rows)


class Line(GrpcTransport):
    """A learner's connection: the shipped transport on the simulated network."""

    def __init__(self, environment: Environment, process: Process) -> None:
        [address] = environment.addresses
        self._rpc, self._ends = environment.rpc, (process.name, address.partition(":")[0])
        super().__init__(
            address, opener=lambda *_, **__: Channel(self._rpc, process.loop, self._ends[1])
        )

    async def cut(self, seconds: float = math.inf) -> None:
        """Partitions the two hosts, and lets the calls in progress notice that."""
        self._rpc.network.cut(*self._ends, seconds)
        for call in list(self._rpc.calls):
            call.passes_packet()


class ScriptedLearner(Process):
    """One simulated learner process: model, optimizer, and the real ``Learner`` around them.

    Args:
        spec: the fleet.
        index: index of the learner, and part of its id.
        life: which of the processes of this learner it is, from 1.
        environment: its surroundings.

    Attributes:
        samples: leased samples as (epoch, index), by the local step that trained on them.
    """

    def __init__(self, spec: FleetSpec, index: int, life: int, environment: Environment) -> None:
        super().__init__(environment.scheduler, f"learner-{index}-{life}")
        self.start()
        self._spec = spec
        self._thread = TrainingThread()
        self.learner_id = f"learner-{index}"
        self._stack = contextlib.AsyncExitStack()
        self.line = Line(environment, self)
        self.losses: list[float] = []
        self.changes: list[str] = []
        self.samples: list[tuple[int, list[tuple[int, int]]]] = []
        self.model: Model = build_model(spec.model, seed=spec.seed + index)
        self._optimizer = torch.optim.AdamW(
            self.model.parameters(), lr=spec.learning_rate, betas=(0.9, 0.95), fused=True
        )
        self.inner_state = OptimizerState(self.model, self._optimizer)
        journal = LearnerJournal(None)
        journal.on_change = self._changed
        self.learner = Learner(
            self.model,
            inner_state=self.inner_state,
            recover=spec.recover,
            learner_id=self.learner_id,
            run_id=spec.settings.run_id,
            journal=journal,
            address="127.0.0.1:1",
            _connect=lambda _: self.line,
            # Timers are virtual: heartbeats, back-off and time-outs run as in production.
            _runtime=Runtime(
                sleep=asyncio.sleep,
                rng=random.Random(f"learner {spec.seed} {index} {life}"),
                has_threads=False,
            ),
            snapshots=SnapshotDirectory(spec.snapshots) if spec.snapshots else None,
            training_state=self._capture if spec.snapshots else None,
        )

    def _capture(self, learner: SavedLearner) -> TrainingState:
        return TrainingState.capture(self.model, self.inner_state, learner, {})

    def _changed(self, change: Change) -> None:
        mode = "online" if change.online else "offline"
        now = self.scheduler.now
        self.changes.append(f"{now!r} {change.state} {mode} {change.reason}".rstrip())

    async def join(self, part: Path | None = None) -> None:
        """Joins and fetches the published parameters; resumes from a checkpoint, if given."""
        if part is not None:
            load_training_state(part).restore(self.model, self.inner_state, self.learner)
        await self._stack.enter_async_context(self.learner)

    def step(self) -> None:
        """One inner step, and its boundary; none where leased data has not come."""
        batch = self._next_batch()
        if batch is None:
            return
        with self._thread:
            self._train_on(batch)

    def _train_on(self, batch: torch.Tensor) -> None:
        loss = token_loss(self.model, batch[:, :-1], batch[:, 1:])
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.losses.append(loss.item())
        self.learner.step(num_tokens=batch[:, 1:].numel(), loss=self.losses[-1])

    def _next_batch(self) -> torch.Tensor | None:
        spec, learner = self._spec, self.learner
        if spec.settings.data_mode == "shards":
            return token_batch(spec, learner.shard, learner.local_step)
        size = spec.batch_sizes[learner.shard % len(spec.batch_sizes)]
        samples = learner.data.take(size, shuffle_seed=spec.seed, mixture=spec.mixture)
        if samples is None:
            return None
        self.samples.append((learner.local_step + 1, samples))
        return leased_batch(spec, samples)

    async def leave(self) -> None:
        """Says goodbye."""
        await self._stack.aclose()
