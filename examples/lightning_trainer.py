"""An unchanged LightningModule as a learner: one callback, and a sampler for its share of data."""

import os

import torch
from common import BATCH, CONTEXT, SAMPLES, ByteModel, example
from lightning.pytorch import LightningDataModule, LightningModule, Trainer
from safetensors.torch import save_model
from torch.utils.data import DataLoader

from learner_client.integrations.lightning import DilocoCallback
from learner_client.integrations.loading import FleetBatchSampler


class Module(LightningModule):
    """An ordinary module with no DiLoCo code."""

    def __init__(self) -> None:
        super().__init__()
        self.model = ByteModel()

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        """The loss."""
        return self.model(batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """The inner optimizer."""
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


class Data(LightningDataModule):
    """Loads this learner's shard or leased samples."""

    def train_dataloader(self) -> DataLoader:
        """Called once the callback has joined."""
        sampler = FleetBatchSampler(diloco.learner, len(SAMPLES), BATCH)
        return DataLoader(SAMPLES, batch_sampler=sampler)


with example(__doc__) as args:
    diloco = DilocoCallback(
        address=args.address,
        learner_id=args.learner_id,
        count_tokens=lambda batch: len(batch) * CONTEXT,
    )
    trainer = Trainer(
        callbacks=[diloco],
        max_epochs=-1,  # The callback stops training when the run ends.
        use_distributed_sampler=False,
        accelerator="cpu",
        devices=int(os.environ.get("LOCAL_WORLD_SIZE", "1")),
        default_root_dir=args.output,
        enable_progress_bar=False,
    )
    module = Module()
    trainer.fit(module, Data())
    if trainer.is_global_zero:
        save_model(module, args.output / "model.safetensors")  # the published copy
