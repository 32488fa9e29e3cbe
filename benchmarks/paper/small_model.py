"""A language model whose inner step is cheap enough to train a hundred fleets on one core.

It predicts a byte from the four before it: their embeddings side by side, residual ReLU blocks, a
linear head. At this size the time of a step in torch is nearly all dispatch, so gradient and AdamW
are written out in numpy; a test holds both against torch.
"""

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from decoupled_diloco.v1.trace_pb2 import TraceEntry
from learner_client.model.parameters import ModuleParameters
from learner_client.train.corpus import Corpus, Tokens
from learner_client.train.model import Embedding, Linear
from learner_client.train.optimizer import learning_rate_at
from learner_client.train.settings import TrainSettings

Array = npt.NDArray[Any]

VOCAB_SIZE: Final = 128
CONTEXT: Final = 4
WIDTH: Final = 32
NUM_LAYERS: Final = 5


class SmallModel(nn.Module):
    """The model; every parameter is a view of ``flat``, fp32 [n]."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.embed_tokens = Embedding(VOCAB_SIZE, WIDTH // CONTEXT)
        self.layers = nn.ModuleList(
            nn.Sequential(Linear(WIDTH, WIDTH), nn.ReLU(), Linear(WIDTH, WIDTH))
            for _ in range(NUM_LAYERS)
        )
        self.readout = Linear(WIDTH, VOCAB_SIZE)
        size = sum(x.numel() for x in self.parameters())
        self.flat = np.random.default_rng(seed).standard_normal(size, dtype=np.float32)
        for parameter, view in zip(self.parameters(), self.views(self.flat), strict=True):
            view[:] *= (2 * view.shape[1]) ** -0.5
            parameter.data = torch.from_numpy(view)

    def views(self, flat: Array) -> list[Array]:
        """A vector [n] in the shapes of the parameters."""
        parts = np.split(flat, np.cumsum([x.numel() for x in self.parameters()])[:-1])
        return [x.reshape(p.shape) for x, p in zip(parts, self.parameters(), strict=True)]

    def forward(self, windows: Tensor) -> Tensor:
        """Mean loss, in nats, of the last byte of int64 windows [B, CONTEXT + 1]."""
        x = self.embed_tokens(windows[:, :-1]).flatten(1)
        for layer in self.layers:
            x = x + layer(x)
        return F.cross_entropy(self.readout(x), windows[:, -1])


def windows_at(tokens: Tokens, starts: Array) -> Array:
    """Windows, int64 [len(starts), CONTEXT + 1]; all bytes beyond ASCII are one token."""
    windows = np.asarray(tokens)[starts[:, None] + np.arange(CONTEXT + 1)]
    return np.asarray(np.minimum(windows, VOCAB_SIZE - 1), dtype=np.int64)


def write_gradient(weights: list[Array], windows: Array, into: list[Array]) -> None:
    """Writes the gradient of `SmallModel`'s loss. Both lists are as from `SmallModel.views`."""
    size = len(windows)
    x = weights[0][windows[:, :-1]].reshape(size, WIDTH)
    kept = []
    for up in range(1, 2 * NUM_LAYERS, 2):
        hidden = np.maximum(x @ weights[up].T, 0.0)
        kept.append((up, x, hidden))
        x = x + hidden @ weights[up + 1].T
    logits = weights[-1] @ x.T
    error = np.exp(np.maximum(logits - logits.max(axis=0), -40.0))  # denormal numbers are slow
    error /= size * error.sum(axis=0)
    error[windows[:, -1], np.arange(size)] -= 1.0 / size
    np.dot(error, x, out=into[-1])
    back = error.T @ weights[-1]
    for up, x, hidden in reversed(kept):
        np.dot(back.T, hidden, out=into[up + 1])
        inside = (back @ weights[up + 1]) * (hidden > 0.0)
        np.dot(inside.T, x, out=into[up])
        back += inside @ weights[up]
    columns = WIDTH // CONTEXT
    places = windows[:, :-1, None] * columns + np.arange(columns)
    into[0].ravel()[:] = np.bincount(places.ravel(), back.ravel(), into[0].size)


class FlatAdamW:
    """AdamW with clipping over one vector; an `InnerState`."""

    def __init__(self, flat: Array, settings: TrainSettings) -> None:
        self._flat = flat
        self._settings = settings
        self._moments = np.zeros((2, len(flat)), dtype=np.float32)
        self._count = 0

    def step(self, gradient: Array, rate: float) -> None:
        """One step along ``gradient``, fp32 [n]."""
        settings, (first, second) = self._settings, self._moments
        norm = math.sqrt(gradient @ gradient) + 1e-6
        clip = min((settings.gradient_clip or math.inf) / norm, 1.0)
        self._count += 1
        first *= settings.beta1
        first += (1.0 - settings.beta1) * clip * gradient
        second *= settings.beta2
        second += (1.0 - settings.beta2) * clip**2 * np.square(gradient)
        root = math.sqrt(1.0 - settings.beta2**self._count)
        length = rate * root / (1.0 - settings.beta1**self._count)
        self._flat *= 1.0 - rate * settings.weight_decay
        self._flat -= length * first / (np.sqrt(second) + 1e-8 * root)

    def capture(self) -> dict[str, Tensor]:
        """See `InnerState`."""
        return {"moments": torch.tensor(self._moments), "count": torch.tensor(self._count)}

    def restore(self, state: Mapping[str, Tensor]) -> None:
        """See `InnerState`."""
        self._moments[:], self._count = state["moments"].numpy(), int(state["count"])


@functools.lru_cache(maxsize=4)
def _shuffled(num_windows: int, seed: int) -> Array:
    return np.random.default_rng(seed).permutation(num_windows)


@dataclass(eq=False)
class SmallTrainee:
    """A `Trainee` of `SmallModel`, for synthetic tapes.

    A batch is ``batch_size * sequence_length`` windows from all over the text. Step s of all shards
    together has the same windows however many shards there are.
    """

    corpus: Corpus
    settings: TrainSettings

    def __post_init__(self) -> None:
        self.model = model = SmallModel(self.settings.seed)
        self.parameters = ModuleParameters(model)
        self.inner_state = FlatAdamW(model.flat, self.settings)
        self._gradient = np.empty_like(model.flat)
        self._weights, self._gradients = model.views(model.flat), model.views(self._gradient)
        self._order = _shuffled(len(self.corpus.train) - CONTEXT, self.settings.seed)
        self._shard = 0
        self._position = 0
        self._share = 1.0

    def follow(self, entry: TraceEntry) -> None:
        """See `Trainee`."""
        if entry.HasField("shard"):
            self._shard = entry.shard.shard
            self._position = entry.shard.position
        elif entry.HasField("batch_share"):
            self._share = entry.batch_share

    def step(self, global_step: int) -> int:
        """See `Trainee`."""
        settings = self.settings
        full = settings.batch_size * settings.sequence_length
        first = (self._position * settings.num_shards + self._shard) * full
        size = max(round(self._share * full), 1)
        self._position += 1
        starts = self._order.take(np.arange(first, first + size), mode="wrap")
        self.learn(windows_at(self.corpus.train, starts), learning_rate_at(global_step, settings))
        return size

    def learn(self, windows: Array, rate: float) -> None:
        """One inner step on int64 windows [B, CONTEXT + 1]."""
        write_gradient(self._weights, windows, self._gradients)
        self.inner_state.step(self._gradient, rate)


@torch.no_grad()
def held_out_loss(model: nn.Module, tokens: Tokens) -> float:
    """Nats per byte of a `SmallModel`, on every second byte of ``tokens``."""
    windows = torch.from_numpy(windows_at(tokens, np.arange(0, len(tokens) - CONTEXT, 2)))
    return sum(float(model(x)) * len(x) for x in windows.split(1024)) / len(windows)
