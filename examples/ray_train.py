"""A site as a Ray Train job, which reads its share of some text files through Ray Data.

    mkdir text && split --number l/8 LICENSE text/
    diloco run --learners 2 --global-steps 100 -- python ray_train.py text

It needs the extra `ray`, and uses the cluster that `ray.init` finds, or else starts one. On a
cluster, set DILOCO_ADDRESS and DILOCO_LEARNER_ID for this driver, as kuberay/site.yaml does.

Keep the `name` of the `RunConfig` across restarts, because the checkpoints lie under it. Stop the
driver with SIGTERM, because Ctrl-C aborts it without saving. Leave CPUs free for Ray Data. Each of
the `files` of a `ShardedDataset` starts its own pipeline, so group small files into lists.
"""

import argparse
import os
import tempfile
from pathlib import Path

import numpy as np
import ray.data
import ray.train
import torch
import torch.nn.functional as F
from ray.train import Checkpoint, FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import get_device, prepare_model
from safetensors.torch import save_model
from torch import nn

from learner_client import Island
from learner_client.integrations.ray_data import ShardedDataset
from learner_client.integrations.ray_train import SiteTrainer

BATCH, CONTEXT, WIDTH = 8, 16, 64


def windows_of(row: dict) -> list[dict]:
    """Cuts a line into samples of CONTEXT + 1 bytes."""
    tokens = np.array(list(row["text"].encode()))
    starts = range(0, len(tokens) - CONTEXT, CONTEXT)
    return [{"tokens": tokens[start : start + CONTEXT + 1]} for start in starts]


def read(file: str) -> ray.data.Dataset:
    """The pipeline of one file. It runs on the cluster's free CPUs."""
    return ray.data.read_text(file).flat_map(windows_of)


def train(config: dict) -> None:
    """Runs on every worker, and again after each restart."""
    layers = nn.Embedding(256, WIDTH), nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Linear(WIDTH, 256)
    plain = nn.Sequential(*layers)
    model = prepare_model(plain)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    # Entering restores the weights, the optimizer and the position in the data.
    with Island(model, optimizer, tokens_per_step=BATCH * CONTEXT) as island:
        data = ShardedDataset(config["files"], read, island, batch_size=BATCH)
        for batch in island.batches(data):
            tokens = batch["tokens"].to(get_device())
            loss = F.cross_entropy(model(tokens[:, :-1]).mT, tokens[:, 1:])
            loss.backward()
            island.record_loss(loss)
            optimizer.step()
            optimizer.zero_grad()
        island.adopt_published()

    if island.finished:
        with tempfile.TemporaryDirectory() as folder:
            final = None
            if island.rank == 0:
                save_model(plain, f"{folder}/model.safetensors")
                final = Checkpoint.from_directory(folder)
            ray.train.report({"global_step": island.global_step}, checkpoint=final)


def main() -> None:
    """Runs the site until the run is complete."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("text", type=Path, help="folder with a file for each worker of each site")
    parser.add_argument("--workers", type=int, default=1, help="leave some CPUs to Ray Data")
    parser.add_argument("--gpu", action="store_true", help="give each worker a GPU")
    parser.add_argument(
        "--storage", help="absolute path or URL that all of this site's nodes share"
    )
    args = parser.parse_args()
    trainer = SiteTrainer(
        train,
        train_loop_config={"files": sorted(args.text.absolute().iterdir())},
        scaling_config=ScalingConfig(num_workers=args.workers, use_gpu=args.gpu),
        run_config=RunConfig(
            name=os.environ.get("DILOCO_LEARNER_ID"),  # A new driver finds the checkpoints by it.
            storage_path=args.storage,
            failure_config=FailureConfig(max_failures=10),
        ),
    )
    if final := trainer.fit().checkpoint:
        print(f"the final model is in {final.path}")


if __name__ == "__main__":
    main()
