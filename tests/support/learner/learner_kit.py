"""A small model, an inner step that is exact, and a learner in the test's own event loop."""

import asyncio
import contextlib
import random
from itertools import pairwise

import torch
from torch import nn

from decoupled_diloco.settings import RunSettings
from learner_client import Learner
from learner_client.transport.runtime import Runtime
from tests.support.learner.memory_transport import InMemoryTransport
from tests.support.run_settings import run_settings

NAME = "learner-0"


def scripted_runtime(seed: int) -> Runtime:
    """Returns a deterministic runtime, for many learners in one event loop."""

    async def next_turn(_seconds: float) -> None:
        await asyncio.sleep(0)

    return Runtime(sleep=next_turn, rng=random.Random(seed), has_time=False, has_threads=False)


def make_model(seed: int = 0, dtype: torch.dtype = torch.float32) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(
        nn.Embedding(16, 8), nn.Linear(8, 12), nn.LayerNorm(12), nn.Linear(12, 16)
    ).to(dtype)


def make_settings(**changes) -> RunSettings:
    defaults = {"num_fragments": 4, "overlap": 1, "sync_interval": 4}
    return run_settings(**(defaults | changes))


def make_learner(service, model, **changes) -> Learner:
    defaults = {
        "learner_id": NAME,
        "address": "127.0.0.1:1",
        "_connect": lambda _: InMemoryTransport(service, service),
        "_runtime": scripted_runtime(1),
        "join_timeout_s": 20.0,
    }
    return Learner(model, **(defaults | changes))


def train(model: nn.Module, amount: float = 0.25) -> None:
    """An inner step that is exact in every dtype here."""
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(amount)


def local_vector(learner: Learner, fragment: int) -> torch.Tensor:
    layout = learner._session.exchange.layout
    out = torch.empty(layout.fragments[fragment].num_elements, device="cpu")
    learner._session.parameters.read_fragment(layout.fragments[fragment], out)
    return out


def loss_of(model: nn.Module) -> torch.Tensor:
    tokens = torch.arange(16)
    return nn.functional.cross_entropy(model(tokens), tokens.roll(1))


def descend(model: nn.Module, *optimizers: torch.optim.Optimizer) -> float:
    """A real inner step of `make_model`; returns its loss."""
    model.zero_grad()
    loss = loss_of(model)
    loss.backward()
    for optimizer in optimizers:
        optimizer.step()
    return loss.item()


def alone(model: nn.Module, optimizer=None, *, total: int = 0, **changes) -> Learner:
    """A local learner that makes one global step per inner step."""
    defaults = {
        "mode": "local",
        "settings": make_settings(total_global_steps=total),
        "tokens_per_step": None if optimizer is None else 16,
    }
    return Learner(model, optimizer, learner_id=NAME, **(defaults | changes))


def flat(model: nn.Module) -> torch.Tensor:
    return nn.utils.parameters_to_vector(model.parameters()).detach()


@contextlib.contextmanager
def started(folder):
    """Yields a learner without a run that has its checkpoints in a folder, and its inner step."""
    model = make_model()
    optimizer = torch.optim.AdamW(model.parameters())
    with alone(model, optimizer, checkpoints=folder) as learner:
        yield learner, lambda: descend(model, optimizer)


def read_ahead(batches):
    """Like a trainer, which fetches one batch more than it has trained."""
    for batch, _ in pairwise(batches):
        yield batch
