"""Learners of a small model that step at a fixed pace. They also run on a release's source.

python -m benchmarks.cost.paced_learners ADDRESS NUM_LEARNERS STEP_S PHASE

Each is a process of its own. They are forked, because importing torch takes seconds.
"""

import multiprocessing
import multiprocessing.connection
import os
import sys
import time
from typing import Final

import torch

from benchmarks.training.plan import MODEL
from learner_client import Learner
from learner_client.train.model import build_model

BATCH: Final = 256
"""A step uses up one lease of the default length."""

_MOVE: Final = 1e-3


def train(model: torch.nn.Module, address: str, index: int, step_s: float, phase: float) -> None:
    """Moves all weights at random in each step, for as long as the parent process lives."""
    parent = os.getppid()
    torch.manual_seed(index)
    with Learner(model, address=address, learner_id=f"learner-{index}") as learner:
        while os.getppid() == parent:
            if learner.settings.data_mode == "leases":
                learner.data.batch(BATCH)
            for weights in model.parameters():
                weights.detach().add_(torch.randn_like(weights), alpha=_MOVE)
            time.sleep((phase * step_s - time.monotonic()) % step_s)
            learner.step(num_tokens=BATCH * MODEL.sequence_length, loss=1.0)


def main(address: str, num_learners: int, step_s: float, phase: float) -> None:
    """Runs until a learner ends. Steps end at the fraction ``phase`` of each ``step_s``."""
    model = build_model(MODEL, seed=0)
    sentinels = []
    for index in range(num_learners):
        arguments = (model, address, index, step_s, phase)
        learner = multiprocessing.get_context("fork").Process(
            target=train, args=arguments, daemon=True
        )
        learner.start()
        sentinels.append(learner.sentinel)
    multiprocessing.connection.wait(sentinels)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), *map(float, sys.argv[3:]))
