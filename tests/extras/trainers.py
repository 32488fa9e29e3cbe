"""Small trainers of both libraries, each with a callback."""

import lightning.pytorch as pl
import pytest
import torch
import transformers
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from examples.common import SAMPLES, ByteModel
from learner_client.integrations.loading import FleetBatchSampler
from tests.support.run_settings import paper_settings

QUIET = pytest.mark.filterwarnings(
    "ignore::lightning.fabric.utilities.warnings.PossibleUserWarning",  # more workers, an idle GPU
    "ignore:.*LeafSpec.* is deprecated",  # Lightning's own use of torch
)


class Padded(ByteModel):
    def forward(self, input_ids, attention_mask, return_loss=True):
        return {"loss": super().forward(input_ids)}


def hf_trainer(folder, diloco, after_step=lambda state: None, **arguments):
    class After(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            after_step(state)

    rows = [{"input_ids": x[:8], "attention_mask": [1] * 5 + [0] * 3} for x in SAMPLES[:48]]
    args = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=3,
        use_cpu=True,
        disable_tqdm=True,
        **{"max_steps": 10**6, "logging_steps": 1} | arguments,
    )
    return transformers.Trainer(
        Padded(), args, train_dataset=rows, eval_dataset=rows[:8], callbacks=[diloco, After()]
    )


class Module(pl.LightningModule):
    def __init__(self, diloco):
        super().__init__()
        self.model, self.diloco, self.losses = ByteModel(), diloco, []

    def training_step(self, batch):
        loss = self.model(batch)
        self.losses.append(loss.item())
        return loss

    def train_dataloader(self):
        sampler = FleetBatchSampler(self.diloco.learner, len(SAMPLES), 2, batches_per_step=3)
        return DataLoader(SAMPLES, batch_sampler=sampler)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = lr_scheduler.ExponentialLR(optimizer, 0.999)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


def pl_trainer(diloco, after_batch=lambda trainer: None, **arguments):
    after = pl.callbacks.LambdaCallback(on_train_batch_end=lambda trainer, *_: after_batch(trainer))
    return pl.Trainer(
        callbacks=[diloco, after],
        accumulate_grad_batches=3,
        accelerator="cpu",
        barebones=True,
        **{"max_epochs": -1} | arguments,
    )


def local(integration, total: int, **options):
    """A callback whose run makes one global step per inner step."""
    run = paper_settings(num_learners=1, num_fragments=4, sync_interval=4, total_global_steps=total)
    return integration.DilocoCallback(learner_id="a", mode="local", settings=run, **options)
