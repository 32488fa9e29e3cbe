"""The paths of a model with very many tensors, with their thresholds lowered."""

import asyncio

import pytest
import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.rpc import tensor_lists
from learner_client import load_published
from learner_client.model import safetensors_io
from learner_client.model.inner_state import encode_state
from synchronizer_server.shards import description
from tests.support.synchronizer.shard_kit import running, settings_for


def experts(count):
    names = (f"layers_{i // 384}_mlp_experts_{i % 384}_proj_weight" for i in range(count))
    return nn.ParameterDict({name: torch.randn(2, 2) for name in names})


@pytest.mark.asyncio
async def test_packed_lists_reach_leader_shards_and_export(tmp_path, monkeypatch):
    monkeypatch.setattr(tensor_lists, "MAX_PLAIN_TENSORS", 10)
    monkeypatch.setattr(tensor_lists, "_ITEMS_PER_FRAME", 7)
    monkeypatch.setattr(description, "_DESCRIPTION_CHARS", 1000)
    model, other = experts(50), experts(50)
    for parameter in list(model.parameters())[20:]:
        parameter.requires_grad_(False)
    async with (
        running(tmp_path, 2, settings_for(num_learners=1, quorum=1)) as replica,
        replica.learner(model, "a", frozen_weights="shared") as learner,
    ):
        assert len(replica.engine.layout.tensors) == 50
        await until(lambda: learner.step(num_tokens=1) or learner.global_step > 0)
        await asyncio.to_thread(load_published, other, replica.address)
    torch.testing.assert_close(other.state_dict(), model.state_dict())


def test_a_header_that_no_reader_accepts_is_not_written(monkeypatch):
    monkeypatch.setattr(safetensors_io, "_MAX_HEADER_BYTES", 1000)
    with pytest.raises(UsageError, match="1,000") as caught:
        encode_state(experts(50).state_dict())
    assert caught.value.reason is Reason.CONFIG_INVALID
