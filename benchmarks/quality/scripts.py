"""Ordinary training scripts besides the shipped trainer, as workloads of a replay."""

import copy
import functools
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parametrize

from benchmarks.paper.training import (
    ONE_LAYER,
    SEQUENCE_LENGTH,
    SHAPES,
    Scores,
    Trial,
    Weights,
    settings_for,
)
from decoupled_diloco.layout import Layout
from decoupled_diloco.v1.trace_pb2 import TraceEntry
from diloco_fleet.replay.host import Trainer
from learner_client.core.schedule import ScheduleClock
from learner_client.model.inner_state import OptimizerState
from learner_client.model.parameters import ModuleParameters
from learner_client.train.corpus import open_corpus
from learner_client.train.images import read_images
from learner_client.train.model import build_model
from learner_client.train.model_config import config_for
from learner_client.train.optimizer import build_optimizer, learning_rate_at, set_learning_rate
from learner_client.train.settings import TrainSettings

Samples = tuple[Tensor, Tensor]
"""Inputs and targets, whose first dimension counts the samples."""

_HELD_OUT_SAMPLES: Final = 4096


@dataclass(frozen=True, slots=True)
class Script:
    """A `Workload` with the shipped schedule and gradient clipping.

    It minimizes cross-entropy if its targets are class labels, and otherwise the squared error.
    A sample counts as `SEQUENCE_LENGTH` tokens of a trial's batch.

    Attributes:
        build: returns the model, which maps inputs to logits or predictions.
        train: the training data.
        held_out: the data of the reported loss.
        optimizer: returns the inner optimizer.
        untuned: returns a model's outputs for inputs that the training should leave alone.
    """

    build: Callable[[], nn.Module]
    train: Samples
    held_out: Samples
    optimizer: Callable[..., torch.optim.Optimizer] = build_optimizer
    untuned: Callable[[Any], Tensor] | None = None

    def model(self, seed: int) -> nn.Module:
        """Returns the initial model of a seed."""
        with torch.random.fork_rng(devices=()):
            torch.manual_seed(seed)
            return self.build()

    def trainer(self, trial: Trial, num_global_steps: int) -> Trainer:
        """See `Workload`."""
        settings = settings_for(replace(trial, model=ONE_LAYER), num_global_steps)
        return functools.partial(_ScriptTrainee, self, trial, settings)

    @torch.no_grad()
    def measure(self, trial: Trial, layout: Layout, vectors: list[Tensor]) -> Scores:
        """See `Workload`."""
        initial = self.model(trial.seed)
        model = self.model(trial.seed)
        parameters = ModuleParameters(model, frozen_weights="fixed")
        for fragment, vector in zip(layout.fragments, vectors, strict=True):
            parameters.write_fragment(fragment, vector)
        scores = Scores(loss=self._evaluate(model), initial_loss=self._evaluate(initial))
        if self.untuned is not None:
            change = functional.mse_loss(self.untuned(model), self.untuned(initial))
            scores["forgetting"] = float(change)
        return scores

    def _evaluate(self, model: nn.Module) -> float:
        inputs, targets = self.held_out
        batches = zip(inputs.split(128), targets.split(128), strict=True)
        return sum(len(x) * float(_loss(model, x, y)) for x, y in batches) / len(inputs)


def _loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    if targets.is_floating_point():
        return functional.mse_loss(model(inputs), targets)
    return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())


class _ScriptTrainee:
    """A `Trainee` for synthetic tapes with full batches."""

    def __init__(self, script: Script, trial: Trial, settings: TrainSettings) -> None:
        self._samples = script.train
        self._settings = settings
        run = trial.run
        self._model = script.model(trial.seed)
        self._optimizer = script.optimizer(self._model, settings)
        self.parameters = ModuleParameters(self._model, frozen_weights="fixed")
        self.inner_state = OptimizerState(self._model, self._optimizer)
        self._clock = ScheduleClock(run.num_fragments / run.sync_interval, float(run.num_fragments))
        self._order = np.random.default_rng(trial.seed).permutation(len(script.train[0]))
        self._next = 0

    def follow(self, entry: TraceEntry) -> None:
        if entry.HasField("shard"):
            self._next = entry.shard.position * self._settings.num_shards + entry.shard.shard

    def step(self, global_step: int) -> int:
        settings = self._settings
        size = self._settings.batch_size
        rows = self._order.take(self._next * size + np.arange(size), mode="wrap")
        self._next += settings.num_shards
        rate = learning_rate_at(self._clock.read(global_step), settings)
        set_learning_rate(self._optimizer, rate)
        self._optimizer.zero_grad()
        torch.autograd.backward(_loss(self._model, *(x[rows] for x in self._samples)))
        nn.utils.clip_grad_norm_(self._model.parameters(), settings.gradient_clip)
        self._optimizer.step()
        return size * SEQUENCE_LENGTH


def _windows(tokens: Iterable[int], length: int, most: int | None = None) -> Tensor:
    """Cuts a text into int64 [count, length + 1], and keeps ``most`` evenly spread rows."""
    rows = torch.tensor(np.asarray(tokens), dtype=torch.int64).unfold(0, length + 1, length)
    return rows if most is None else rows[:: max(len(rows) // most, 1)][:most]


def _sequences(data: Path) -> list[Samples]:
    corpus = open_corpus(data)
    train = _windows(corpus.train, SEQUENCE_LENGTH)
    held_out = _windows(corpus.held_out, SEQUENCE_LENGTH, _HELD_OUT_SAMPLES)
    return [(x[:, :-1], x[:, 1:]) for x in (train, held_out)]


def _transformer(data: Path, trial: Trial) -> Callable[[], nn.Module]:
    settings = settings_for(trial, trial.steps)
    config = replace(config_for(settings, open_corpus(data).info), **SHAPES.get(trial.model, {}))
    return lambda: build_model(config, torch.initial_seed())


def _sgd(model: nn.Module, settings: TrainSettings) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), momentum=settings.beta1, weight_decay=1e-4)


def transformer_with_sgd(data: Path, trial: Trial) -> Script:
    """The shipped transformer of a trial, trained by SGD with momentum."""
    train, held_out = _sequences(data)
    return Script(_transformer(data, trial), train, held_out, _sgd)


class _LowRank(nn.Module):
    """Adds a product of two trainable factors to a frozen matrix."""

    def __init__(self, rows: int, columns: int, rank: int = 8) -> None:
        super().__init__()
        self.down = nn.Parameter(torch.empty(rank, columns).uniform_(-1, 1) / columns**0.5)
        self.up = nn.Parameter(torch.zeros(rows, rank))

    def forward(self, weight: Tensor) -> Tensor:
        return weight + self.up @ self.down


def transformer_with_lora(data: Path, trial: Trial, start: Weights) -> Script:
    """The same with the weights ``start``, and adapters on all matrices of its blocks."""
    build_base = _transformer(data, trial)

    def build() -> nn.Module:
        model = build_base().requires_grad_(requires_grad=False)
        model.load_state_dict(start)
        for name, layer in list(model.named_modules()):
            if name.endswith("_proj"):
                adapter = _LowRank(*layer.get_parameter("weight").shape)
                parametrize.register_parametrization(layer, "weight", adapter)
        return model

    train, held_out = _sequences(data)
    return Script(build, train, held_out)


def text_mlp(data: Path) -> Script:
    """An MLP of 58k parameters that predicts a byte from the eight before it."""

    def build() -> nn.Module:
        hidden = nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 96), nn.ReLU()
        return nn.Sequential(nn.Embedding(256, 16), nn.Flatten(), *hidden, nn.Linear(96, 256))

    corpus = open_corpus(data)
    train = _windows(corpus.train, 8)
    held_out = _windows(corpus.held_out, 8)
    return Script(build, (train[:, :-1], train[:, -1]), (held_out[:, :-1], held_out[:, -1]))


def _distorted(images: Tensor, labels: Tensor, count: int) -> Samples:
    """Draws images of [n, 8, 8], each at a random place on a noisy field: [count, 1, 12, 12]."""
    generator = torch.Generator().manual_seed(count)
    places = functional.pad(images, (4, 4, 4, 4)).unfold(1, 12, 1).unfold(2, 12, 1)
    chosen, *corner = (torch.randint(x, (count,), generator=generator) for x in places.shape[:3])
    noise = 0.3 * torch.randn(count, 12, 12, generator=generator)
    return (places[chosen, *corner] + noise).unsqueeze(1), labels[chosen]


def convnet() -> Script:
    """Three convolutions on scikit-learn's digits. Held-out images come from other originals."""

    def build() -> nn.Module:
        model = nn.Sequential()
        for before, after, stride in ((1, 16, 1), (16, 32, 2), (32, 32, 2)):
            model.append(nn.Conv2d(before, after, 3, stride, padding=1))
            model.extend([nn.GroupNorm(4, after), nn.ReLU()])
        return model.extend([nn.Flatten(), nn.Linear(288, 10)])

    pixels, classes = read_images(())
    order = np.random.default_rng(0).permutation(len(pixels))
    images = torch.tensor(pixels[order].reshape(-1, 8, 8) / pixels.max(), dtype=torch.float32)
    labels = torch.tensor(classes[order], dtype=torch.int64)
    train = _distorted(images[400:], labels[400:], 80_000)
    return Script(build, train, _distorted(images[:400], labels[:400], 4 * _HELD_OUT_SAMPLES))


@torch.no_grad()
def distilgpt2(data: Path) -> Script:
    """The last block of distilgpt2, with 7.1M parameters. It needs transformers.

    The frozen blocks before it run only once, and the frozen output layer keeps only the tokens
    that the text has.
    """
    from transformers import AutoModel, AutoTokenizer  # noqa: PLC0415 - an optional dependency

    name = "distilbert/distilgpt2"
    corpus = open_corpus(data)
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModel.from_pretrained(name).eval()

    def tokens_of(text: Iterable[int], most: int) -> Tensor:
        words = np.asarray(text, np.uint8).tobytes().decode(errors="ignore").split()
        return _windows(tokenizer(" ".join(words), verbose=False).input_ids, SEQUENCE_LENGTH, most)

    rows = torch.cat([tokens_of(corpus.held_out, 256), tokens_of(corpus.train, 1920)])
    vocabulary, labels = rows[:, 1:].unique(return_inverse=True)
    output = nn.Linear(model.config.n_embd, len(vocabulary), bias=False)
    output.weight.copy_(model.wte.weight[vocabulary])
    frozen = nn.Sequential(model.ln_f, output).requires_grad_(requires_grad=False)
    last = nn.Sequential(model.h[-1], frozen)
    model.h, model.ln_f = model.h[:-1], nn.Identity()
    inputs = torch.cat([model(x[:, :-1], use_cache=False)[0] for x in rows.split(64)])
    train = (inputs[256:], labels[256:])
    held_out = (inputs[:256], labels[:256])
    return Script(lambda: copy.deepcopy(last), train, held_out)
