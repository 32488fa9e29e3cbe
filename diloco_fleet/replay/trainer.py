"""The shipped trainer in a replay: its own model, batches, schedule and inner step."""

from dataclasses import dataclass, replace

import torch

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.settings_proto import settings_from_proto
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.replay.run import Replayed
from learner_client.core.schedule import ScheduleClock
from learner_client.model.inner_state import OptimizerState
from learner_client.model.parameters import ModuleParameters
from learner_client.train.data import Batch, ShardedBatches, batch_of, leased_order
from learner_client.train.device import claim_device
from learner_client.train.evaluate import EvaluationResult, evaluate
from learner_client.train.model import Model
from learner_client.train.optimizer import RunSchedule, build_optimizer, inner_step
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup


class ShippedTrainee:
    """A `Trainee` of the shipped trainer."""

    def __init__(self, setup: Setup, device: torch.device) -> None:
        self._device = device
        self._progress = 0.0
        self._build(setup)

    def _build(self, setup: Setup) -> None:
        self._setup = setup
        self._model = setup.build_model().to(self._device)
        self._optimizer = build_optimizer(self._model, setup.trainer)
        self.parameters = ModuleParameters(self._model)
        self.inner_state = OptimizerState(self._model, self._optimizer)
        run = setup.run
        self._clock = ScheduleClock(run.num_fragments / run.sync_interval, float(run.num_fragments))
        self._schedule = RunSchedule(setup.trainer, run)
        self._shard: ShardedBatches | None = None
        self._leased = _LeasedWindows(setup)
        self._share = 1.0
        self._owed = 0.0

    def follow(self, entry: TraceEntry) -> None:
        """See `Trainee`."""
        match entry.WhichOneof("kind"):
            case "shard":
                self._shard = self._setup.batches(entry.shard.shard, entry.shard.position)
            case "lease":
                place = entry.lease
                self._leased.places[place.num_before] = place.epoch, place.position
            case "batch_share":
                self._share = entry.batch_share
            case "progress":
                self._progress = entry.progress
            case "trainer":
                self._adopt(settings_from_proto(entry.trainer.settings))
                self._clock.load_state_dict(entry.trainer.clock)
                setup = self._setup
                self._schedule = RunSchedule(setup.trainer, setup.run, entry.trainer.branch_step)

    def _adopt(self, run: RunSettings) -> None:
        """Adopts the settings that this process was served, before its first step."""
        trainer = TrainSettings.from_json(run.trainer_json)
        config = replace(self._setup.config, sequence_length=trainer.sequence_length)
        weights = self._model.state_dict()
        inner = self.inner_state.capture()
        self._build(replace(self._setup, run=run, trainer=trainer, config=config))
        self._model.load_state_dict(weights)
        self.inner_state.restore(inner)

    def step(self, global_step: int) -> int:
        """See `Trainee`. A partial batch is rounded to whole sequences, exact on average."""
        whole = (self._shard or self._leased).next_batch()
        assert whole is not None, "it never gives up"
        inputs, targets = whole
        wanted = self._share * len(inputs) + self._owed
        size = min(max(round(wanted), 1), len(inputs))
        self._owed = max(wanted - size, -0.5)
        batch = inputs[:size].to(self._device), targets[:size].to(self._device)
        run = self._setup.run
        progress = self._progress if run.total_tokens else None
        # No update counts the global steps of a last sync that is put off.
        global_step = max(global_step, round(self._progress * run.total_global_steps))
        rate = self._schedule.rate_at(self._clock.read(global_step), progress)
        inner_step(self._model, self._optimizer, batch, rate, self._setup.trainer)
        return batch[1].numel()


class _LeasedWindows:
    """Batches of leased data. ``places`` maps a sample count to its epoch and position."""

    def __init__(self, setup: Setup) -> None:
        self.places: dict[int, tuple[int, int]] = {}
        self._setup = setup
        self._num_samples = 0
        self._next = (-1, 0)
        sequence_length = setup.trainer.sequence_length
        self._length = setup.corpus.info.num_samples(sequence_length)
        self._window_at = leased_order(setup.corpus, sequence_length, setup.trainer.seed)

    def next_batch(self) -> Batch | None:
        trainer = self._setup.trainer
        windows = [self._window() for _ in range(trainer.batch_size)]
        return batch_of(self._setup.corpus, windows, trainer.sequence_length)

    def _window(self) -> int:
        epoch, position = self.places.pop(self._num_samples, self._next)
        if epoch < 0 or position >= self._length:
            raise DilocoError(
                Reason.NOT_REPLAYABLE,
                "a learner trained on data that the tape does not name, so it used a custom "
                "training loop; replay it from Python with your own trainer (docs/tapes.md)",
            )
        self._next = epoch, position + 1
        self._num_samples += 1
        return self._window_at(epoch, position)


@dataclass(frozen=True, slots=True)
class ShippedTrainer:
    """The shipped trainer as a `Trainer`, whose learners compute on ``device``."""

    setup: Setup
    device: str = "cpu"

    def __call__(self) -> ShippedTrainee:
        """Makes a learner process."""
        return ShippedTrainee(self.setup, claim_device(self.device))

    def model_of(self, replayed: Replayed) -> Model:
        """The published copy at the end of a replay, as a model on the CPU."""
        model = self.setup.build_model()
        parameters = ModuleParameters(model)
        for fragment, vector in zip(replayed.layout.fragments, replayed.published, strict=True):
            parameters.write_fragment(fragment, vector)
        return model

    def evaluate(self, replayed: Replayed, max_tokens: int | None = None) -> EvaluationResult:
        """Evaluates the replayed model on at most ``max_tokens`` held-out tokens."""
        return evaluate(
            self.model_of(replayed),
            self.setup.corpus.held_out,
            sequence_length=self.setup.trainer.sequence_length,
            max_tokens=max_tokens,
        )
