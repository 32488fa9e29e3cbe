"""The learner's own checkpoints, with the trainers, loaders and optimizers of other libraries."""

from __future__ import annotations

from itertools import islice

import pytest
import torch
from torchdata.stateful_dataloader import StatefulDataLoader

from learner_client import OptimizerState
from learner_client.integrations import huggingface, lightning
from tests.extras.trainers import QUIET, Module, hf_trainer, pl_trainer
from tests.support.learner.learner_kit import alone, descend, make_model

pytestmark = QUIET


@pytest.mark.parametrize("library", [huggingface, lightning], ids=["huggingface", "lightning"])
def test_a_restarted_trainer_keeps_its_optimizer_state(library, serve, tmp_path, monkeypatch):
    monkeypatch.setenv("DILOCO_CHECKPOINTS", str(tmp_path / "checkpoints"))
    run = serve()
    for num_steps in (3, 6):
        diloco = library.DilocoCallback(address=run.address, learner_id="a")
        if library is huggingface:
            (trainer := hf_trainer(tmp_path, diloco, max_steps=3, save_strategy="no")).train()
            optimizer = trainer.optimizer
        else:
            (trainer := pl_trainer(diloco, max_steps=3)).fit(Module(diloco))
            [optimizer] = trainer.optimizers
        assert {int(x["step"]) for x in optimizer.state.values()} == {num_steps}


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
def test_a_stateful_loader_finishes_its_shuffled_epoch_after_a_restart(tmp_path):
    seen = []
    for seed in (0, 1):
        model = make_model(seed)
        optimizer = torch.optim.AdamW(model.parameters())
        with alone(model, optimizer, checkpoints=tmp_path) as learner:
            for batch in islice(learner.batches(StatefulDataLoader(range(40), 4, shuffle=True)), 5):
                seen += batch.tolist()
                descend(model, optimizer)
    assert sorted(seen) == list(range(40))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::SyntaxWarning")
def test_quantized_state_is_restored_and_trains_on(tmp_path):
    from torchao.optim import AdamW8bit

    saved = {}
    for _ in range(2):
        model = torch.nn.Sequential(torch.nn.Embedding(16, 256), torch.nn.Linear(256, 16))
        optimizer = AdamW8bit(model.parameters())
        state = OptimizerState(model, optimizer)
        with (
            torch.compiler.set_stance("force_eager"),
            alone(model, optimizer, checkpoints=tmp_path),
        ):
            torch.testing.assert_close(state.capture(), saved, rtol=0.1, atol=1e-6)
            descend(model, optimizer)
        saved = state.capture()
    assert saved["optimizer.0.weight.step"] == 2
    assert type(optimizer.state[model[0].weight]["exp_avg"]) is not torch.Tensor
