"""A user's script with a model of its own. Usage: script.py train|evaluate.

It writes into its own folder, which all sites share: the samples of every step, and the final
weights. The samples that it reads while the file `spoiled` exists there have wrong labels.
"""

import json
import os
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from safetensors.torch import save_file
from torch import nn

from learner_client import Evaluator, Learner
from learner_client.integrations.loading import FleetBatchSampler

HERE = Path(__file__).parent
BATCH, NUM_CLASSES = 16, 8
SOURCES = ("web", "code", "books", "math")
LENGTH = 250_000
"""Samples of each source. That is more than a run trains and skips, so none has a second pass."""
STAGES = {
    0.0: {"web": 0.6, "code": 0.3, "books": 0.1},
    0.5: {"web": 0.3, "code": 0.3, "books": 0.4},
    0.8: {"math": 1.0},
}
"""The weights, by the progress from which they hold."""


def weights_at(progress: float) -> dict[str, float]:
    return STAGES[max(start for start in STAGES if start <= progress)]


def build_model() -> nn.Module:
    layers = [x for n in (8, 32, 32) for x in (nn.Linear(n, 32), nn.LayerNorm(32), nn.GELU())]
    return nn.Sequential(*layers, nn.Linear(32, NUM_CLASSES))


def samples(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    inputs = torch.randn(count, NUM_CLASSES, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs.argmax(1)


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    inputs, labels = samples(1024, seed=1)
    return F.cross_entropy(model(inputs), labels).item()


def evaluate(model: nn.Module) -> None:
    with Evaluator(model.eval()) as evaluator:
        for copy in evaluator:
            copy.record(loss=held_out_loss(model))


def train(model: nn.Module) -> None:
    name = os.environ["DILOCO_LEARNER_ID"]
    inputs, labels = samples(len(SOURCES) * LENGTH, seed=0)
    optimizer = torch.optim.AdamW(model.parameters())
    with (
        Learner(model, optimizer, tokens_per_step=BATCH, automatic="declared") as learner,
        (HERE / f"{name}.steps").open("a", buffering=1) as log,
    ):
        sources = dict.fromkeys(SOURCES, LENGTH)
        sampler = FleetBatchSampler(learner, sources, BATCH, weights=weights_at)
        for indices in learner.batches(sampler):
            is_bad = (HERE / "spoiled").exists()
            optimizer.param_groups[0]["lr"] = 3e-3 * (1.05 - learner.progress)
            loss = F.cross_entropy(model(inputs[indices]), (labels[indices] + is_bad) % NUM_CLASSES)
            loss.backward()
            learner.record_loss(loss)
            step = [learner.global_step, learner.progress, is_bad, indices]
            optimizer.step()
            optimizer.zero_grad()
            log.write(f"{json.dumps(step)}\n")
        if learner.finished:
            learner.adopt_published()
            save_file(model.state_dict(), HERE / f"{name}.safetensors")


if __name__ == "__main__":
    {"train": train, "evaluate": evaluate}[sys.argv[1]](build_model())
