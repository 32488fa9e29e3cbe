"""Writes checkpoints with records of loaders, and with the optimizer state of each rank."""

import contextlib
import json
import tempfile
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from learner_client import Learner
from tests.compatibility.versions import pack
from tests.support.learner import state_cases
from tests.support.learner.island_ranks import Job

RANK_STATES = ("rows", "owner", "unequal", "local")
"""The ways in which the ranks' optimizer states differ; see `state_cases.PerRank`."""
NUM_SAMPLES = 40


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[int]:
        return iter(range(NUM_SAMPLES))


def train_on_loaders(checkpoints: Path, num_steps: int) -> dict[str, list[int]]:
    """Runs a script from its start to a clean stop; returns the samples that each loader gave."""
    generator = torch.Generator().manual_seed(1)
    loaders = {
        "shuffled": DataLoader(range(NUM_SAMPLES), 4, shuffle=True),
        "seeded": DataLoader(list(range(NUM_SAMPLES)), 4, shuffle=True, generator=generator),
        "stream": DataLoader(Stream(), 4),
    }
    samples = {name: [] for name in loaders}
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    options = {"mode": "local", "tokens_per_step": 12, "checkpoints": checkpoints}
    with Learner(model, optimizer, **options) as learner:
        for batches in islice(zip(*map(learner.batches, loaders.values()), strict=True), num_steps):
            optimizer.zero_grad()
            for name, batch in zip(loaders, batches, strict=True):
                samples[name] += batch.tolist()
                model(batch.float()).backward()
            optimizer.step()
    return samples


def record(archive: Path) -> None:
    """Writes an archive of the files and of the values that they hold."""
    with tempfile.TemporaryDirectory() as folder:
        files = Path(folder, "files")
        readings = {"loaders": train_on_loaders(files / "loaders", 14)}
        with contextlib.closing(Job(state_cases.__name__, Path(folder))) as job:
            for way in RANK_STATES:
                readings[way] = job.run(state_cases.restart, way, str(files / way), 2)
        (files / "readings.json").write_text(json.dumps(readings))
        pack(files, archive)
