"""Records a run with a source that is shuffled by blocks, and with one that has grown.

The archive also has the checkpoint of an optimizer that learns a value in its group.
"""

import asyncio
import json
import shutil
import tempfile
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

from learner_client import Learner
from learner_client.integrations.loading import FleetBatchSampler, Source
from tests.compatibility.record_mixture import hub_in
from tests.compatibility.versions import pack
from tests.support.learner.reading_site import Site

FIRST_LENGTH = 600
GROWN_LENGTH = 900
_NUM_COMPARED = 64


class GrowingSite(Site):
    """A script whose samples are the indices of both sources in a row."""

    def __init__(self, hub, folder, length):
        super().__init__(hub, folder)
        sources = {
            "blocks": Source(2000, block_size=16, open_blocks=4),
            "growing": Source(length, may_grow=True),
        }
        self._loader = lambda learner: DataLoader(
            range(2000 + length), batch_sampler=FleetBatchSampler(learner, sources, 4, seed=7)
        )


class CountingAdamW(torch.optim.AdamW):
    def step(self):
        [group] = self.param_groups
        group["count"] = group.get("count", 0) + 1
        super().step()


async def next_samples(folder: Path) -> list[int]:
    """Continues the run, and returns the first samples that it trains."""
    async with hub_in(folder) as hub, GrowingSite(hub, folder, GROWN_LENGTH) as site:
        await site.train_until(lambda: len(site.samples) >= _NUM_COMPARED)
    return site.samples[:_NUM_COMPARED]


def count_after(checkpoints: Path, num_steps: int) -> int:
    """Runs a script from its start to a clean stop; returns the value in its optimizer's group."""
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1))
    optimizer = CountingAdamW(model.parameters())
    with Learner(model, optimizer, mode="local", tokens_per_step=1, checkpoints=checkpoints):
        for _ in range(num_steps):
            optimizer.zero_grad()
            model(torch.ones(4)).backward()
            optimizer.step()
    return optimizer.param_groups[0]["count"]


async def _train(folder: Path) -> None:
    for length in (FIRST_LENGTH, GROWN_LENGTH):
        async with hub_in(folder) as hub, GrowingSite(hub, folder, length) as site:
            await site.rounds(6)


def record(archive: Path) -> None:
    """Writes the store, the tape and the checkpoints."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "stored")
        folder.mkdir()
        asyncio.run(_train(folder))
        readings = {
            "continued": asyncio.run(next_samples(shutil.copytree(folder, Path(name, "copy")))),
            "count": count_after(folder / "counting", 5),
        }
        (folder / "readings.json").write_text(json.dumps(readings))
        (folder / "store/group-000/lock").unlink()
        pack(folder, archive, "readings.json store tape checkpoints counting")
