"""A script on leased data that keeps saying how many leases it has lost. It uses only 0.7.0's API.

Usage: python -m tests.compatibility.leased_loop FOLDER, under `diloco run`.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn

import learner_client
from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler

BATCH = 64
NUM_SAMPLES = 1_000_000


def main(folder: Path) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(97, 16), nn.Linear(16, 16), nn.GELU(), nn.Linear(16, 97))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    with (
        (folder / f"{os.environ['DILOCO_LEARNER_ID']}.jsonl").open("a", buffering=1) as log,
        Learner(model, optimizer, tokens_per_step=BATCH, automatic="declared") as learner,
    ):
        for rows in learner.batches(FleetBatchSampler(learner, NUM_SAMPLES, BATCH)):
            samples = torch.tensor(rows)
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(samples % 97), 3 * samples % 97).backward()
            optimizer.step()
            seen = {"source": learner_client.__file__, "num_lost": learner.data.status.num_lost}
            print(json.dumps(seen | {"global_step": learner.global_step}), file=log)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
