"""Training scripts that know of no fleet: ``unchanged_script.py LIBRARY [fsdp]``.

Each rank writes the samples that it trained on, and its final weights, to the working directory or
to ``RESULTS``. It then trains a second model, and writes down the reason for which that fails.
"""

import importlib
import json
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

LIBRARY, IS_SHARDED = sys.argv[1], "fsdp" in sys.argv
ROWS = [{"input_ids": torch.full((4,), i), "labels": torch.full((4,), i % 4)} for i in range(64)]
seen: list[int] = []


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding, self.head = nn.Embedding(64, 8), nn.Linear(8, 4)

    def forward(self, input_ids, labels):
        seen.extend(input_ids[:, 0].tolist())
        return {
            "loss": nn.functional.cross_entropy(self.head(self.embedding(input_ids)).mT, labels)
        }


def train_hugging_face(model):
    from transformers import Trainer, TrainingArguments

    args = TrainingArguments(
        "output", max_steps=100_000, per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True
    )
    if IS_SHARDED:
        # Accelerate shards only on GPUs. This is how transformers marks its own sharded models.
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (args.world_size,)))
        model.is_distributed_loading_by_transformers = True
        args.save_strategy = "no"
    Trainer(model, args, train_dataset=ROWS).train()


def train_lightning(model):
    pl = importlib.import_module(LIBRARY)

    class Module(pl.LightningModule):
        def configure_model(self):
            self.model = model
            if IS_SHARDED:
                fully_shard(model, mesh=self.device_mesh["data_parallel"])

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def train_dataloader(self):
            return DataLoader(ROWS, 2, shuffle=True)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    sharding = pl.strategies.ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    pl.Trainer(
        accelerator="cpu",
        devices=2 if IS_SHARDED else 1,
        strategy=sharding if IS_SHARDED else "auto",
        max_epochs=-1,
        logger=pl.loggers.CSVLogger("logs"),
        callbacks=[pl.callbacks.ModelCheckpoint("output")],
        enable_progress_bar=False,
    ).fit(Module())


train = train_hugging_face if LIBRARY == "transformers" else train_lightning
model = Model()
train(model)
weights = [x.full_tensor() if IS_SHARDED else x for x in model.parameters()]
result = {"seen": list(seen), "weights": [x.tolist() for x in weights]}
try:
    train(Model())
except Exception as error:
    result["second"] = error.reason.name
name = f"{os.environ['DILOCO_LEARNER_ID']}.{os.environ.get('RANK', '0')}.json"
Path(os.environ.get("RESULTS", ""), name).write_text(json.dumps(result))
