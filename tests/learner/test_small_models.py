"""Models with very few tensors, under the default recipe and a real synchronizer."""

import asyncio
import functools

import pytest
import torch
from torch import nn

from decoupled_diloco.settings import RunSettings
from learner_client import Learner
from synchronizer_server.store.stored_settings import stored_settings
from tests.support.run_settings import paper_settings
from tests.support.synchronizer.shard_kit import running
from tests.support.tiers import for_release

pytestmark = pytest.mark.asyncio

MODELS = {
    "tables": lambda: nn.ModuleList(nn.Embedding(30, 4) for _ in range(2)),
    "layer": functools.partial(nn.Linear, 4, 3),
    "layer without bias": functools.partial(nn.Linear, 4, 3, bias=False),
    "one output": functools.partial(nn.Linear, 4, 1),
    "one weight": functools.partial(nn.Linear, 1, 1, bias=False),
}


def loss_of(model: nn.Module) -> torch.Tensor:
    return sum((x - 5).square().sum() for x in model.parameters())


@pytest.mark.parametrize(
    "name", ["one weight", *for_release("tables", "layer", "layer without bias", "one output")]
)
async def test_a_model_of_one_layer_trains_and_its_run_restarts(name, tmp_path):
    model = MODELS[name]()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.005)
    run = RunSettings.from_recipe(num_learners=1)
    for num_syncs in (2, 4):
        async with (
            asyncio.timeout(120),
            running(tmp_path, 1, run) as hub,
            Learner(
                model, optimizer, tokens_per_step=1, address=hub.address, learner_id="a"
            ) as learner,
        ):
            before = loss_of(model).item()
            while learner.global_step < num_syncs * hub.engine.layout.num_fragments:
                optimizer.zero_grad()
                loss_of(model).backward()
                optimizer.step()
                await asyncio.sleep(0.01)  # A step blocks the loop that the leader runs in.
            await asyncio.to_thread(learner.adopt_published)
            assert loss_of(model) < before
        run = paper_settings(**stored_settings(tmp_path))
