"""Turns samples of the weights into held-out losses, and those into the time to a target."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import Final

import torch
from torch import Tensor

from learner_client.train.evaluate import evaluate
from learner_client.train.setup import Setup

AVERAGED_SHARE: Final = 0.2
_TOKENS: Final = 32_768

Sample = tuple[float, Tensor]
"""A time in steps, and the first site's weights."""
Point = tuple[float, float]
"""A time in steps, and a loss in nats per byte."""


def averages(samples: Iterable[Sample], period: int) -> Iterator[Sample]:
    """Yields the mean of the latest weights once in each period.

    A decaying rate would have to know when the run ends. The mean has a like effect at any time.
    """
    history, due = [], period
    for now, weights in samples:
        history.append(weights)
        if now >= due:
            due = period * int(now // period + 1)
            yield now, torch.stack(history[-math.ceil(AVERAGED_SHARE * len(history)) :]).mean(dim=0)


def losses(setup: Setup, samples: Iterable[Sample], period: int) -> Iterator[Point]:
    """Evaluates the `averages`."""
    model, text, length = setup.build_model(), setup.corpus.held_out, setup.trainer.sequence_length
    for now, weights in averages(samples, period):
        torch.nn.utils.vector_to_parameters(weights, model.parameters())
        result = evaluate(model, text, sequence_length=length, max_tokens=_TOKENS, batch_size=128)
        yield round(now, 1), round(result.loss, 4)


def time_to(target: float, curve: Sequence[Point]) -> float:
    """Interpolates when the loss first falls to the target. Returns infinity if it never does."""
    for (before, above), (after, below) in pairwise(curve):
        if above > target >= below:
            return before + (after - before) * (above - target) / (above - below)
    return math.inf
