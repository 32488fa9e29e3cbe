"""``from_pretrained`` loads an export that lies beside the model's configuration."""

from __future__ import annotations

import pytest
import torch
from transformers import AutoModelForCausalLM, GPT2Config

from learner_client.published.export import write_export
from learner_client.published.sources import open_published
from tests.support.learner.published_kit import StoredRun, bits


@pytest.mark.parametrize("max_shard_bytes", [10**9, 2000], ids=["one file", "shards"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_from_pretrained_gives_the_learners_model(tmp_path, dtype, max_shard_bytes):
    config = GPT2Config(n_layer=2, n_head=2, n_embd=8, vocab_size=32, n_positions=8)
    model = AutoModelForCausalLM.from_config(config, dtype=dtype)
    StoredRun(tmp_path / "store", model).advance(3).store.close()
    model.config.save_pretrained(tmp_path / "out")
    with open_published(tmp_path / "store") as published:
        write_export(published, tmp_path / "out", max_shard_bytes=max_shard_bytes)
    loaded, report = AutoModelForCausalLM.from_pretrained(
        tmp_path / "out", output_loading_info=True
    )
    assert not any(report.values())
    assert bits(loaded.state_dict()) == bits(model.state_dict())
    assert loaded.lm_head.weight is loaded.transformer.wte.weight
