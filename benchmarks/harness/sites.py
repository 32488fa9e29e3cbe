"""The ways in which one site of a `LockstepFleet` differs from its peers, healthy or sick."""

import functools
from collections.abc import Callable
from dataclasses import dataclass, field
from pydoc_data.topics import topics
from typing import Final

import numpy as np
from numpy.random import Generator

from benchmarks.paper.fused_step import FusedTrainee
from benchmarks.paper.small_model import Array

_CURRICULUM_STEPS: Final = 300

Batch = tuple[Array, Array]
"""Inputs and labels, each [batch, 16]."""


def _shifted(tokens: Array, *_: object) -> Batch:
    return tokens[:, :-1], tokens[:, 1:]


@dataclass(slots=True, kw_only=True)
class Site:
    """How a learner trains; by default like all others.

    Attributes:
        batch: makes a batch from its shard's next windows, a generator and the site's own steps.
        disturb: changes the weights or the gradient in place, before the optimizer's step.
        speed: its inner steps per second.
    """

    batch: Callable[[Array, Generator, int], Batch] = _shifted
    disturb: Callable[[Array, Array, Generator], object] = lambda *_: None
    speed: int = 1
    rng: Generator = field(default_factory=lambda: np.random.default_rng(0))
    num_steps: int = 0

    def train(self, trainee: FusedTrainee, global_step: int) -> float:
        """Takes an inner step, and returns the loss before it."""
        batch = self.batch(trainee.next_batch(), self.rng, self.num_steps)
        loss, gradient = trainee.backward(*batch)
        self.disturb(trainee.weights.numpy(), gradient, self.rng)
        trainee.descend(global_step)
        self.num_steps += 1
        return loss


@functools.cache
def text_of(kind: str) -> Array:
    """Returns the bytes of ``logs`` or ``prose``."""
    took = np.random.default_rng(0).integers(99, size=5000)
    logs = (f"INFO GET /api/v1/items status=200 took {x} ms\n" for x in took)
    return np.frombuffer("".join(logs if kind == "logs" else topics.values()).encode(), np.uint8)


def _windows(kind: str, like: Array, rng: Generator) -> Array:
    text, (count, length) = text_of(kind), like.shape
    return text[rng.integers(len(text) - length, size=(count, 1)) + np.arange(length)]


def _curriculum(tokens: Array, rng: Generator, num_steps: int) -> Batch:
    is_hard = rng.random((len(tokens), 1)) < num_steps / _CURRICULUM_STEPS
    return _shifted(np.where(is_hard, tokens, _windows("logs", tokens, rng)))


def random_bytes(tokens: Array, rng: Generator, _: int) -> Batch:
    """Returns a batch with nothing to learn."""
    return _shifted(rng.integers(256, size=tokens.shape))


def _add_noise(values: Array, deviation: float, rng: Generator) -> None:
    values += deviation * rng.standard_normal(len(values), dtype=np.float32)


_OTHER_IDS: Final = np.random.default_rng(0).permutation(256)

HEALTHY: Final = {
    "the same data": Site(),
    "prose": Site(batch=lambda x, rng, _: _shifted(_windows("prose", x, rng))),
    "prose in another alphabet": Site(
        batch=lambda x, rng, _: _shifted(_windows("prose", x, rng) ^ 128)
    ),
    "repetitive logs": Site(batch=lambda x, rng, _: _shifted(_windows("logs", x, rng))),
    "a curriculum from logs to code": Site(batch=_curriculum),
    "five times the speed": Site(speed=5),
}

WRONG: Final = {
    "random labels": Site(
        batch=lambda x, rng, _: (x[:, :-1], rng.integers(256, size=x[:, 1:].shape))
    ),
    "labels of another sample": Site(batch=lambda x, *_: (x[:, :-1], np.roll(x[:, 1:], 1, axis=0))),
    "unshifted labels": Site(batch=lambda x, *_: (x[:, :-1], x[:, :-1])),
    "negated gradients": Site(disturb=lambda _, g, __: np.negative(g, out=g)),
    "noisy gradients": Site(disturb=lambda _, g, rng: _add_noise(g, 10 * g.std(), rng)),
}
"""The sick sites with wrong labels or wrong gradients."""

SICK: Final = WRONG | {
    "another tokenizer": Site(batch=lambda x, *_: _shifted(_OTHER_IDS[x])),
    "noise in the weights": Site(disturb=lambda w, _, rng: _add_noise(w, 0.05, rng)),
}
