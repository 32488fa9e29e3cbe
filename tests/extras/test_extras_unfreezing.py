"""Parameters that a trainer unfreezes in mid-run are merged like the others."""

import lightning.pytorch as pl
import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR

from learner_client import Learner
from learner_client.integrations import huggingface, lightning
from learner_client.model import frozen
from tests.extras.running import assert_same
from tests.extras.trainers import QUIET, Module, Padded, hf_trainer, pl_trainer

pytestmark = QUIET


@pytest.fixture(autouse=True)
def _large_backbone(monkeypatch):
    """The frozen part counts as too large for ``auto`` to share."""
    monkeypatch.setattr(frozen, "ALWAYS_SHARED_ELEMENTS", 0)


def published(run, model):
    with Learner(model, address=run.address, learner_id="a", frozen_weights="shared"):
        return model


def test_lightning_shares_what_a_finetuning_callback_will_unfreeze(serve, caplog):
    class Staged(pl.callbacks.BaseFinetuning):
        def freeze_before_training(self, module):
            self.freeze([module.model.embedding, module.model.head])

        def finetune_function(self, module, epoch, optimizer):
            if epoch == 1:
                assert_same(module.model.embedding.weight, seed)
                self.unfreeze_and_add_param_group(module.model.embedding, optimizer)

    class Tuned(Module):
        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.model.hidden.parameters())
            return [optimizer], [
                {"scheduler": CosineAnnealingLR(optimizer, 500), "interval": "step"}
            ]

    run = serve(total_global_steps=32)
    diloco = lightning.DilocoCallback(address=run.address, learner_id="a")
    module, trainer = Tuned(diloco), pl_trainer(diloco, limit_train_batches=24)
    seed, head = module.model.embedding.weight.clone(), module.model.head.weight.clone()
    trainer.callbacks.append(Staged())
    trainer.fit(module)
    assert not [x for x in caplog.records if x.levelname == "WARNING" and "learner" in x.name]
    assert_same(published(run, Module(None)).state_dict(), module.state_dict())
    assert not torch.equal(module.model.embedding.weight, seed)
    assert_same(module.model.head.weight, head)


def test_hugging_face_merges_what_a_callback_unfreezes(serve, tmp_path):
    run = serve(total_global_steps=32)
    diloco = huggingface.DilocoCallback(
        address=run.address, learner_id="a", frozen_weights="shared"
    )

    def unfreeze(state):
        if state.global_step == 8:
            assert_same(model.embedding.weight, seed)
            model.embedding.requires_grad_(True)

    trainer = hf_trainer(tmp_path, diloco, unfreeze)
    model = trainer.model
    trainer.optimizer = torch.optim.AdamW(model.parameters())
    model.embedding.requires_grad_(False)
    model.head.requires_grad_(False)
    seed = model.embedding.weight.clone()
    with diloco:
        trainer.train()
    assert_same(published(run, Padded()).state_dict(), model.state_dict())
    assert not torch.equal(model.embedding.weight, seed)
