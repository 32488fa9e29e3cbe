"""A checkpoint moves between a model with tied weights and a pipeline that splits their names."""

import contextlib

import pytest
import torch
from torch import nn

from benchmarks.island.simulated import Network, registry_of
from learner_client import load_training_state, save_training_state

NAMES = ("tokens", "head")


@contextlib.contextmanager
def stage(ranks):
    weight = nn.Parameter(torch.zeros(3))
    model = nn.ParameterDict([(x, weight) for x in NAMES[ranks.rank :: ranks.world_size]])
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.9)
    with contextlib.closing(registry_of(ranks, model, optimizer, tied_weights=[NAMES])) as registry:
        yield weight, optimizer, registry


@pytest.mark.parametrize(("writers", "readers"), [(1, 2), (2, 1), (2, 2)])
def test_every_name_gets_the_weights_and_their_momentum(tmp_path, writers, readers):
    path = tmp_path / "a.safetensors"

    def save(ranks):
        with stage(ranks) as (weight, optimizer, registry):
            weight.grad = torch.arange(3.0)
            optimizer.step()
            ranks.on_root(lambda: save_training_state(path, registry.capture([], path, "", {})))

    def restore(ranks):
        with stage(ranks) as (weight, optimizer, registry):
            ranks.on_root(lambda: registry.restore(load_training_state(path), path, "optimizer"))
        return weight.tolist(), optimizer.state[weight]["momentum_buffer"].tolist()

    Network(writers).run(save)
    assert Network(readers).run(restore) == [([0, -1, -2], [0, 1, 2])] * readers
