"""An unchanged script that is killed once: ``killed_script.py LIBRARY stream|list FOLDER``.

On two ranks it takes 30 steps, in two epochs. It writes down each step with its rate and samples.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch

LIBRARY, IS_STREAM, FOLDER = sys.argv[1], sys.argv[2] == "stream", Path(sys.argv[3])
ROWS = [{"input_ids": torch.tensor([i])} for i in range(60)]
layers = torch.nn.Sequential(torch.nn.Embedding(60, 4), torch.nn.Linear(4, 4))


def loss_of(input_ids, step, optimizer):
    if step == 21 and os.environ["RANK"] == "0" and not (FOLDER / "killed").exists():
        (FOLDER / "killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    row = step, optimizer.param_groups[0]["lr"], input_ids.flatten().tolist()
    with (FOLDER / "steps.jsonl").open("a") as file:
        file.write(json.dumps(row) + "\n")
    return layers(input_ids).square().mean()


def train_hugging_face():
    from datasets import Dataset
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Sequential):
        def forward(self, input_ids):
            return {"loss": loss_of(input_ids, trainer.state.global_step, trainer.optimizer)}

    length = {"max_steps": 30} if IS_STREAM else {"num_train_epochs": 2}
    args = TrainingArguments(
        FOLDER / "out", per_device_train_batch_size=2, learning_rate=0.01, use_cpu=True, **length
    )
    rows = Dataset.from_list(ROWS).to_iterable_dataset() if IS_STREAM else ROWS
    trainer = Trainer(Model(layers), args, train_dataset=rows)
    trainer.train()


def train_lightning():
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def training_step(self, batch):
            return loss_of(batch["input_ids"], self.global_step, self.trainer.optimizers[0])

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.01)
            num_steps = self.trainer.estimated_stepping_batches
            decay = torch.optim.lr_scheduler.PolynomialLR(optimizer, num_steps)
            return [optimizer], [{"scheduler": decay, "interval": "step"}]

    module = Module()
    module.layers = layers
    trainer = pl.Trainer(accelerator="cpu", devices=2, max_epochs=2, default_root_dir=FOLDER)
    trainer.fit(module, torch.utils.data.DataLoader(ROWS, 2, shuffle=True))


(train_hugging_face if LIBRARY == "huggingface" else train_lightning)()
