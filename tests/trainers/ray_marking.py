"""A Ray site whose model shows which samples each generation of its workers has trained.

Sample i moves only element [shard, generation, i] of each tensor. Each worker appends its start
and its batches to ID.GENERATION.RANK.jsonl. The argument is the number of samples.
"""

import json
import os
import socket
import sys
from pathlib import Path

import ray.data
import torch
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import prepare_model

from learner_client import Island
from learner_client.integrations.ray_data import ShardedDataset
from learner_client.integrations.ray_train import SiteTrainer

FOLDER, SITE, NUM_SAMPLES = Path.cwd(), os.environ["DILOCO_LEARNER_ID"], int(sys.argv[1])


class Marks(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.marks = torch.nn.ParameterList(torch.zeros(2, 3, NUM_SAMPLES) for _ in range(4))

    def forward(self, shard, generation, samples):
        return sum(x[shard, generation, samples].sum() for x in self.marks)


def read(file):
    """Several blocks, whose tasks may end in any order."""
    return ray.data.read_text(file).repartition(3).map(lambda row: {"id": int(row["text"])})


def train():
    generation = len(list(FOLDER.glob(f"{SITE}.*.0.jsonl")))
    model = prepare_model(Marks())
    # Without momentum, a step moves only its own samples. The state counts the steps.
    optimizer = torch.optim.Adagrad(model.parameters())
    with (
        Island(model, optimizer, tokens_per_step=2, automatic="declared") as island,
        (FOLDER / f"{SITE}.{generation}.{island.rank}.jsonl").open("w", buffering=1) as log,
    ):
        steps = int(next(iter(optimizer.state.values()))["step"])
        start = {"pid": os.getpid(), "shard": island.shard, "optimizer_steps": steps}
        log.write(json.dumps(start) + "\n")
        data = ShardedDataset(sorted(FOLDER.glob("*.txt")), read, island, batch_size=2)
        for batch in island.batches(data):
            model(island.shard, generation, batch["id"]).backward()
            optimizer.step()
            optimizer.zero_grad()
            log.write(json.dumps({"samples": batch["id"].tolist()}) + "\n")


assert [name for _, name in socket.if_nameindex()] == ["lo"], "Ray must not reach any network"
del os.environ["DILOCO_CHECKPOINTS"]  # A driver that Ray starts has no launcher to set it.
SiteTrainer(
    train,
    scaling_config=ScalingConfig(num_workers=2, resources_per_worker={"CPU": 0, SITE: 1}),
    run_config=RunConfig(SITE, str(FOLDER / "results"), failure_config=FailureConfig(1)),
).fit()
(FOLDER / f"{SITE}.complete").touch()
