"""Records a learner's checkpoint in the middle of a shuffled epoch, with the installed release.

Usage: record_positions.py FOLDER [ADDRESS]. With the address of a new synchronizer, that one's
store gets the ``positions.json`` of the fixture.
"""

import itertools
import json
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

from learner_client import Learner, RunSettings

NUM_SAMPLES = 40


def train(folder, num_steps, address=None, wait_s=0) -> list[int]:
    """Returns the samples of some steps, four for each."""
    model = torch.nn.Sequential(torch.nn.Linear(4, 2), torch.nn.Linear(2, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    local = {"mode": "local", "settings": RunSettings(num_learners=1)}
    options = {"address": address} if address else local
    seen = []
    with Learner(
        model, optimizer, learner_id="a", tokens_per_step=4, checkpoints=folder, **options
    ) as learner:
        loader = DataLoader(range(NUM_SAMPLES), 4, shuffle=True)
        for batch in itertools.islice(learner.batches(loader), num_steps):
            model(batch.float()).backward()
            optimizer.step()
            seen += batch.tolist()
        learner.wait_synced(wait_s, global_step=99)  # Lets the last report reach the leader.
    return seen


if __name__ == "__main__":
    samples = train(sys.argv[1], 3, *sys.argv[2:], wait_s=2)
    Path(sys.argv[1], "seen.json").write_text(json.dumps(samples) + "\n")
