"""One training run of an experiment: simulate a fleet, replay its tape, measure the model."""

import math
import shutil
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final, NotRequired, Protocol, TypedDict

import numpy as np
from torch import Tensor

from benchmarks.paper.fused_step import COMPILER, FusedTrainee
from benchmarks.paper.small_model import Array, SmallModel, SmallTrainee, held_out_loss
from benchmarks.paper.variants import (
    MomentumResettingHost,
    RelayedTape,
    decayed_residual,
    late_updates,
    narrower_bands,
    with_outer_decay,
)
from decoupled_diloco.layout import Layout, layout_in
from decoupled_diloco.recipes import CLASSIC
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.simulate import ScaleOutcome, make_timelines, simulate
from diloco_fleet.planning.timeline import Timeline
from diloco_fleet.replay.host import Trainer, vector_of
from diloco_fleet.replay.run import replay
from diloco_fleet.replay.trainer import ShippedTrainer
from learner_client.model.parameters import ModuleParameters
from learner_client.train.corpus import Corpus
from learner_client.train.evaluate import evaluate
from learner_client.train.model import Model
from learner_client.train.model_config import config_for
from learner_client.train.settings import TrainSettings
from learner_client.train.setup import Setup
from synchronizer_server.fragments.merger import merges_between
from synchronizer_server.tape.reader import Tape
from synchronizer_server.tape.synthetic import SyntheticTape

Weights = dict[str, Tensor]

MODELS: Final = ("mlp", "transformer")
WIDE = "tiny-wide"
ONE_LAYER = "one-layer"
MILLION = "million"
UNTIED_SMALL = "untied-small"
UNTIED_MILLION = "untied-million"
_UNTIED: Final = {"num_heads": 4, "tie_embeddings": False}
SHAPES: Final[dict[str, dict[str, Any]]] = {
    WIDE: {"intermediate_size": 288},
    ONE_LAYER: {"num_layers": 1, "hidden_size": 128, "num_heads": 4, "intermediate_size": 256},
    MILLION: {"num_layers": 4, "hidden_size": 160, "num_heads": 5, "intermediate_size": 320},
    UNTIED_SMALL: {"num_layers": 2, "hidden_size": 64, "intermediate_size": 128, **_UNTIED},
    UNTIED_MILLION: {"num_layers": 5, "hidden_size": 128, "intermediate_size": 320, **_UNTIED},
}
"""Changes to the preset ``tiny``, which give it 505k, 197k, 1.07M, 115k and 1.01M parameters."""
SEQUENCE_LENGTH: Final = 16
_PACKAGES: Final = ("decoupled_diloco", "synchronizer_server", "learner_client", "diloco_fleet")
_FLEET: Final = FleetModel(chips=1.2e6, params=2e9, mtbi=math.inf)
_RUN: Final = RunSettings.from_recipe(CLASSIC, num_learners=8, num_fragments=12, sync_interval=12)


def merging_of(recipe: str) -> dict[str, str]:
    """Returns how a recipe merges. `RECIPES` lists that only where it is not the default."""
    run = RunSettings.from_recipe(recipe)
    return {"merge": run.merge, "weighting": run.weighting}


@dataclass(frozen=True, slots=True, kw_only=True)
class Trial:
    """Everything that decides a training run, but for the text.

    Attributes:
        steps: the token budget, in full batches.
        batch: tokens of one step of all planned learners together.
        learning_rate: peak of the inner one.
        model: ``mlp`` is `SmallModel`; ``transformer`` is the shipped trainer with two layers;
            any other name is one of its presets or of `SHAPES`. An image stands for
            `SEQUENCE_LENGTH` of ``batch``.
        inner: further settings of the trainer by name.
        is_fused: the steps are those of `FusedTrainee`, if this machine has a C compiler.
        data_parallel: one model takes the whole batch; ``fleet`` and ``run`` do not count.
        outer_decay: see `with_outer_decay`.
        momentum_reset: see `MomentumResettingHost`.
        lag_s: see `late_updates`.
        sites: see `RelayedTape`; 0 has no relays.
        residual_decay: see `decayed_residual`.
        band: see `narrower_bands`.
        seed: of initialisation, order of the data and all that befalls the fleet.
    """

    steps: int
    learning_rate: float
    batch: int = 512
    model: str = "mlp"
    inner: tuple[tuple[str, Any], ...] = ()
    is_fused: bool = False
    data_parallel: bool = False
    outer_decay: bool = False
    momentum_reset: bool = False
    lag_s: float = 0.0
    sites: int = 0
    residual_decay: float = 1.0
    band: int = 0
    seed: int = 0
    fleet: FleetModel = _FLEET
    run: RunSettings = _RUN

    def with_run(self, **changes: Any) -> Trial:  # noqa: ANN401
        """The same with other settings of the run."""
        return replace(self, run=replace(self.run, **changes))

    def with_fleet(self, **changes: Any) -> Trial:  # noqa: ANN401
        """The same on another fleet."""
        return replace(self, fleet=replace(self.fleet, **changes))


@dataclass(frozen=True, slots=True, kw_only=True)
class Trained:
    """The result of a trial. Fields that do not apply to data-parallel training are None.

    Attributes:
        loss: held-out nats per byte of the published copy.
        num_tokens: tokens really trained.
        merges: per fragment, T/H.
        cpu_s: processor time, seconds.
        accuracy: on held-out images.
        mean_age: merges of its fragment that the base of a merged push had missed.
        initial_loss: the held-out loss before the first step.
        forgetting: the mean squared change of the outputs for inputs that were not trained on.
        curve: the tokens so far and the loss on a part of the held-out text, during a long run.
    """

    loss: float
    num_tokens: int
    cpu_s: float
    goodput: float | None = None
    participation: float | None = None
    measured_h: float | None = None
    merges: float | None = None
    num_recoveries: int = 0
    num_failovers: int = 0
    accuracy: float | None = None
    mean_age: float | None = None
    initial_loss: float | None = None
    forgetting: float | None = None
    curve: Sequence[Sequence[float]] = ()


class Scores(TypedDict):
    """The fields of `Trained` that a workload measures."""

    loss: float
    accuracy: NotRequired[float | None]
    initial_loss: NotRequired[float]
    forgetting: NotRequired[float]


class Workload(Protocol):
    """A model with its data and inner optimizer."""

    def trainer(self, trial: Trial, num_global_steps: int) -> Trainer:
        """Returns the maker of a trial's learners, whose schedule has this length."""

    def measure(self, trial: Trial, layout: Layout, vectors: list[Tensor]) -> Scores:
        """Evaluates the model with these fragments."""


@dataclass(frozen=True, slots=True)
class _Shipped:
    """The `Workload` that a trial's ``model`` names."""

    corpus: Corpus
    start: Weights | None

    def trainer(self, trial: Trial, num_global_steps: int) -> Trainer:
        setup = setup_for(trial, self.corpus, num_global_steps, self.start)
        if trial.model == "mlp":
            return partial(SmallTrainee, setup.corpus, setup.trainer)
        if trial.is_fused and shutil.which(COMPILER):
            return partial(FusedTrainee, setup)
        return ShippedTrainer(setup)

    def model_of(self, trial: Trial, layout: Layout, vectors: list[Tensor]) -> SmallModel | Model:
        setup = setup_for(trial.with_run(num_learners=1), self.corpus, trial.steps, self.start)
        model = SmallModel(trial.seed) if trial.model == "mlp" else setup.build_model()
        parameters = ModuleParameters(model)
        for fragment, vector in zip(layout.fragments, vectors, strict=True):
            parameters.write_fragment(fragment, vector)
        return model

    def measure(self, trial: Trial, layout: Layout, vectors: list[Tensor]) -> Scores:
        model = self.model_of(trial, layout, vectors)
        tokens = self.corpus.held_out
        if isinstance(model, SmallModel):
            return Scores(loss=held_out_loss(model, tokens))
        result = evaluate(model, tokens, sequence_length=SEQUENCE_LENGTH, batch_size=64)
        return Scores(loss=result.loss, accuracy=result.accuracy)


def train(trial: Trial, corpus: Corpus, start: Weights | None = None) -> Trained:
    """`train_workload` for the trial's model. A transformer begins with ``start``, if given."""
    return train_workload(trial, _Shipped(corpus, start))


def train_workload(trial: Trial, workload: Workload) -> Trained:
    """Trains until the token budget is spent; raises as `simulate` and `replay`."""
    began = time.process_time()
    if trial.data_parallel:
        layout, vectors, num_tokens = _train_alone(trial, workload)
        scores = workload.measure(trial, layout, vectors)
        cpu_s = time.process_time() - began
        return Trained(**scores, num_tokens=num_tokens, cpu_s=cpu_s)
    probe = workload.trainer(trial, trial.steps)()
    layout = layout_in(trial.run, probe.parameters.tensors)
    trial = trial.with_run(num_fragments=layout.num_fragments)  # `layer` gives fewer
    with (
        simulated(trial) as (tape, outcome),
        decayed_residual(trial.residual_decay),
        narrower_bands(trial.band),
    ):
        trainer = workload.trainer(trial, outcome.merging.num_rounds)
        decay = partial(with_outer_decay, trial.run, outcome.merging.num_rounds)
        result = replay(
            tape,
            trainer,
            settings=decay if trial.outer_decay else None,
            host=MomentumResettingHost(trainer, layout) if trial.momentum_reset else None,
        )
        figures = fleet_figures(tape, outcome)
    scores = workload.measure(trial, result.layout, result.published)
    cpu_s = time.process_time() - began
    return Trained(**scores, **figures, num_tokens=result.num_tokens, cpu_s=cpu_s)


@contextmanager
def simulated(trial: Trial) -> Iterator[tuple[Tape, ScaleOutcome]]:
    """Simulates the trial's fleet for its token budget. The tape exists until the block ends."""
    recorder = RelayedTape(trial.sites) if trial.sites else SyntheticTape()
    with late_updates(trial.lag_s):
        outcome = simulate(_fleet_for_budget(trial), trial.run, tape=recorder)
    with tempfile.TemporaryDirectory() as folder:
        recorder.write(path := Path(folder) / "trial.tape")
        yield Tape(path), outcome


def fleet_figures(tape: Tape, outcome: ScaleOutcome) -> dict[str, Any]:
    """Returns the fields of `Trained` that the simulation decides."""
    count = tape.settings.num_fragments
    rounds = [x.round for x in tape if x.HasField("round")]
    ages = [
        merges_between(push.base_step, merged.global_step, count)
        for merged in rounds
        for push in merged.contributions
    ]
    return {
        "goodput": outcome.availability.goodput,
        "participation": outcome.merging.participation,
        "measured_h": outcome.merging.measured_h,
        "merges": rounds[-1].global_step / count,
        "num_recoveries": len(outcome.recoveries),
        "num_failovers": outcome.num_failovers,
        "mean_age": sum(ages) / max(len(ages), 1),
    }


def train_data_parallel(
    trial: Trial, corpus: Corpus, start: Weights | None = None
) -> tuple[SmallModel | Model, int]:
    """Trains one model on the whole batch. Returns it, and the number of its tokens."""
    workload = _Shipped(corpus, start)
    layout, vectors, num_tokens = _train_alone(trial, workload)
    return workload.model_of(trial, layout, vectors), num_tokens


def _train_alone(trial: Trial, workload: Workload) -> tuple[Layout, list[Tensor], int]:
    alone = replace(trial, fleet=_FLEET, run=_RUN).with_run(num_learners=1)
    trainee = workload.trainer(alone, trial.steps)()
    whole = TraceEntry()
    whole.shard.SetInParent()
    trainee.follow(whole)
    num_tokens = sum(trainee.step(step) for step in range(trial.steps))
    layout = layout_in(alone.run, trainee.parameters.tensors)
    vectors = [vector_of(trainee.parameters, layout, p) for p in range(layout.num_fragments)]
    return layout, vectors, num_tokens


def _fleet_for_budget(trial: Trial) -> FleetModel:
    """The fleet, for as long as its learners take to train the budget: longer where chips fail."""
    fleet = replace(trial.fleet, seed=trial.seed)
    count = trial.run.num_learners
    wanted = trial.steps * count * fleet.batch_size
    timelines = make_timelines(replace(fleet, duration=4 * trial.steps * fleet.step), count)
    ends = np.concatenate([x.ends for x in timelines])
    order = np.argsort(ends)
    done = np.cumsum(np.concatenate([x.samples * _is_alive(x) for x in timelines])[order])
    assert done[-1] >= wanted, "no experiment has a goodput below a quarter"
    spent_at = float(ends[order[np.searchsorted(done, wanted)]])
    return replace(fleet, duration=spent_at + fleet.step / 2)


def _is_alive(timeline: Timeline) -> Array:
    """Whether the learner's process runs at the end of each step, bool [steps]."""
    return np.asarray(np.searchsorted(np.ravel(timeline.alive), timeline.ends) % 2 == 1)


def settings_for(trial: Trial, num_global_steps: int) -> TrainSettings:
    """The trainer's settings in a trial whose schedule has this length."""
    presets = dict.fromkeys(MODELS, "micro") | dict.fromkeys(SHAPES, "tiny")
    return TrainSettings(
        preset=presets.get(trial.model, trial.model),
        sequence_length=SEQUENCE_LENGTH,
        batch_size=trial.batch // SEQUENCE_LENGTH // trial.run.num_learners,
        learning_rate=trial.learning_rate,
        warmup_steps=num_global_steps // 20,
        total_global_steps=num_global_steps,
        num_shards=trial.run.num_learners + trial.fleet.scavenged,
        seed=trial.seed,
        **dict(trial.inner),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _TrialSetup(Setup):
    start: Weights | None

    def build_model(self) -> Model:
        model = Setup.build_model(self)
        if self.start is not None:
            model.load_state_dict(self.start)
        return model


def setup_for(
    trial: Trial, corpus: Corpus, num_global_steps: int, start: Weights | None = None
) -> Setup:
    """Returns the model, the data and the `settings_for` a trial's learners."""
    settings = settings_for(trial, num_global_steps)
    config = replace(config_for(settings, corpus.info), **SHAPES.get(trial.model, {}))
    run = replace(trial.run, num_learners=settings.num_shards)
    return _TrialSetup(run=run, trainer=settings, corpus=corpus, config=config, start=start)
