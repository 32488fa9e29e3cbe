"""An unchanged script of two epochs: ``divided_script.py LIBRARY DATA FOLDER``.

The data is "common", "own" for each site, or a "stream", on which it takes 75 steps instead.
Each site writes down its batches with their rates, its validated weights and its last ones.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch

LIBRARY, DATA, FOLDER = sys.argv[1], sys.argv[2], Path(sys.argv[3])
SITE = os.environ["DILOCO_LEARNER_ID"]
FIRST = 200 * int(SITE[-1]) if DATA == "own" else 0
ROWS = [{"input_ids": torch.tensor([FIRST + i])} for i in range(200)]
layers = torch.nn.Sequential(torch.nn.Embedding(600, 4), torch.nn.Linear(4, 4))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(ROWS)


def write(kind, *values):
    with (FOLDER / f"{kind}.jsonl").open("a") as file:
        file.write(json.dumps([SITE, *values]) + "\n")


def loss_of(input_ids, optimizer):
    if layers.training:
        write("batches", optimizer.param_groups[0]["lr"], input_ids.flatten().tolist())
        time.sleep(0.02)
    else:
        write("validated", layers[1].weight.tolist())
    return layers(input_ids).square().mean()


def train_hugging_face(data):
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Sequential):
        def forward(self, input_ids, return_loss=True):
            return {"loss": loss_of(input_ids, trainer.optimizer)}

    args = TrainingArguments(
        FOLDER / "out",
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        eval_strategy="epoch",
        use_cpu=True,
        disable_tqdm=True,
        **{"max_steps": 75} if DATA == "stream" else {"num_train_epochs": 2},
    )
    trainer = Trainer(Model(layers), args, train_dataset=data, eval_dataset=ROWS[:1])
    trainer.train()


def train_lightning(data):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return loss_of(batch["input_ids"], self.trainer.optimizers[0])

        validation_step = training_step

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.01)
            num_steps = self.trainer.estimated_stepping_batches
            decay = torch.optim.lr_scheduler.PolynomialLR(optimizer, num_steps)
            return [optimizer], [{"scheduler": decay, "interval": "step"}]

    module = Module()
    module.layers = layers
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ.get("WORLD_SIZE", "1")),
        accumulate_grad_batches=2,
        num_sanity_val_steps=0,
        enable_progress_bar=False,
        default_root_dir=FOLDER / "out",
        **{"max_steps": 75} if DATA == "stream" else {"max_epochs": 2},
    )
    loader = torch.utils.data.DataLoader(data, 2, shuffle=DATA != "stream")
    trainer.fit(module, loader, torch.utils.data.DataLoader(ROWS[:1]))


train = train_hugging_face if LIBRARY == "huggingface" else train_lightning
train(Stream() if DATA == "stream" else ROWS)
write("final", layers[1].weight.tolist())
