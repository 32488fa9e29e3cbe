"""Short scripts of both trainers, which show the numbers, rates and data of their steps."""

import contextlib
from dataclasses import dataclass

import datasets
import lightning.pytorch as pl
import torch
import transformers
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from learner_client.integrations import huggingface, lightning


class Killed(Exception):  # noqa: N818
    """Like a kill, an error leaves no last checkpoint."""


class Stopped(BaseException):
    """Like Ctrl-C, it leaves a last checkpoint."""


@dataclass(frozen=True)
class Recipe:
    """A script of 15 steps. An epoch has 5, of which the last has one batch instead of two."""

    library: str
    data: str = "shuffled"
    resumes: bool = False
    workers: int = 0
    interval: str = "step"
    first: int = 0

    def __str__(self):
        return "-".join(map(str, vars(self).values()))

    @property
    def integration(self):
        return huggingface if self.library == "hf" else lightning

    @property
    def counts_steps(self):
        return self.data in ("stream", "by-steps")

    def rows(self, first=0):
        rows = datasets.Dataset.from_dict(
            {"input_ids": [[self.first + first + i] for i in range(18)]}
        )
        if self.data == "stream":
            rows = rows.to_iterable_dataset(3).shuffle(seed=1, buffer_size=4)
        return rows.with_format("torch")

    def train(self, folder, callbacks, see, model=None):
        torch.manual_seed(0)
        train = hugging_face_script if self.library == "hf" else lightning_script
        train(self, folder, callbacks, see, model or Model())


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(99, 4), torch.nn.Linear(4, 4))

    def forward(self, input_ids):
        self.on_batch(input_ids.flatten().tolist())
        return {"loss": self.layers(input_ids).square().mean()}


def hugging_face_script(recipe, folder, callbacks, see, model):
    args = transformers.TrainingArguments(
        folder,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        dataloader_num_workers=recipe.workers,
        max_steps=15 if recipe.counts_steps else -1,
        warmup_steps=2,
        save_steps=4,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(model, args, train_dataset=recipe.rows(), callbacks=callbacks)
    model.on_batch = lambda samples: see(
        trainer.state.global_step,
        None if recipe.data == "stream" else round(trainer.state.epoch, 3),
        trainer.optimizer,
        samples,
    )
    trainer.train(resume_from_checkpoint=recipe.resumes and any(folder.glob("checkpoint-*")))


def lightning_script(recipe, folder, callbacks, see, model):
    class Module(pl.LightningModule):
        def training_step(self, batch, batch_idx):
            place = self.global_step, (self.current_epoch, batch_idx)
            model.on_batch = lambda samples: see(*place, self.trainer.optimizers[0], samples)
            self.log("flat", 1.0, batch_size=1)
            parts = batch if recipe.data == "two" else [batch]
            return model(torch.cat([x["input_ids"] for x in parts]))["loss"]

        def train_dataloader(self):
            rows = recipe.rows(20 * self.current_epoch if recipe.data == "reloaded" else 0)
            if recipe.data == "limited":
                rows = datasets.concatenate_datasets([rows, recipe.rows(20)])
            is_shuffled = recipe.data != "stream"
            loader = DataLoader(rows, 2, shuffle=is_shuffled, num_workers=recipe.workers)
            return (
                [loader, DataLoader(recipe.rows(50).take(8), 2)] if recipe.data == "two" else loader
            )

        def on_train_epoch_start(self):
            if self.current_epoch:  # A lost disk takes the generators with it.
                torch.manual_seed(self.current_epoch)

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters())
            if recipe.interval == "plateau":
                plateau = lr_scheduler.ReduceLROnPlateau(optimizer, patience=1)
                return [optimizer], [{"scheduler": plateau, "monitor": "flat", "interval": "step"}]
            decay = lr_scheduler.PolynomialLR(optimizer, 15 if recipe.interval == "step" else 3)
            return [optimizer], [{"scheduler": decay, "interval": recipe.interval}]

    module = Module()
    module.model = model
    saving = pl.callbacks.ModelCheckpoint(folder, "{step:02}", every_n_train_steps=4, save_top_k=-1)
    pl.Trainer(
        accelerator="cpu",
        callbacks=[*callbacks, saving],
        accumulate_grad_batches=2,
        limit_train_batches=9 if recipe.data == "limited" else None,
        reload_dataloaders_every_n_epochs=int(recipe.data == "reloaded"),
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **{"max_steps": 15} if recipe.counts_steps else {"max_epochs": 3},
    ).fit(module, ckpt_path=max(folder.glob("*.ckpt"), default=None) if recipe.resumes else None)


def batches_of(recipe, folder, diloco=None, before_step=lambda step: None, model=None):
    """Returns the step, the epoch, the rate and the samples of each batch of one process."""
    rows = []

    def see(step, epoch, optimizer, samples):
        before_step(step)
        rows.append((step, epoch, round(optimizer.param_groups[0]["lr"], 10), samples))

    with contextlib.suppress(Killed, Stopped), diloco or contextlib.nullcontext():
        recipe.train(folder, [diloco] if diloco else [], see, model)
    return rows


HF, LIGHTNING = Recipe("hf"), Recipe("lightning")
