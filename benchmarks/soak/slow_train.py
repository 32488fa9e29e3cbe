"""A user's script with slow steps, long evaluations, and matrices that take a while to flatten.

Both learners evaluate at the same step, so that no round can close meanwhile. learner-1 also
evaluates alone. The waits sleep, because they stand for work on a GPU.
"""

import os
import time
from typing import Final

import torch
from torch import nn

import learner_client
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

STEP_S: Final = 3.0
EVALUATIONS_S: Final = (20.0, 45.0, 12.0)
"""The lengths of the evaluations, which take turns."""
_EVALUATE_EVERY: Final = 24
_TOGETHER_AT: Final = 6
_ALONE_AT: Final = 18
_WIDTH: Final = 1024
_NUM_LAYERS: Final = 12
_BATCH: Final = 8
_NUM_SAMPLES: Final = 1_000_000


def evaluation_s(step: int, learner_id: str) -> float:
    """Returns the time of the evaluation after an inner step; 0 if there is none."""
    turn, phase = divmod(step, _EVALUATE_EVERY)
    evaluates = phase == _TOGETHER_AT or (phase == _ALONE_AT and learner_id == "learner-1")
    return EVALUATIONS_S[turn % len(EVALUATIONS_S)] if evaluates else 0.0


def main() -> None:
    print(f"imported {learner_client.__file__}", flush=True)
    torch.manual_seed(0)
    layers = nn.ModuleList(nn.Linear(_WIDTH, _WIDTH) for _ in range(_NUM_LAYERS))
    optimizer = torch.optim.AdamW(layers.parameters(), lr=1e-4, fused=True)
    with Learner(layers, optimizer, tokens_per_step=_BATCH) as learner:
        sampler = FleetBatchSampler(learner, _NUM_SAMPLES, _BATCH)
        for step, rows in enumerate(learner.batches(sampler)):
            x = torch.randn(_BATCH, _WIDTH, generator=torch.Generator().manual_seed(rows[0]))
            target = x.roll(1, dims=1)
            for layer in layers:
                x = x + layer(x).tanh() / _NUM_LAYERS
            optimizer.zero_grad()
            nn.functional.mse_loss(x, target).backward()
            time.sleep(STEP_S)
            optimizer.step()
            time.sleep(evaluation_s(step, os.environ["DILOCO_LEARNER_ID"]))


if __name__ == "__main__":
    main()
