"""Records a run of a release's default recipe, and the model with which that release continues it.

Two learners take one step per round, and only add. The run therefore has the same bits every time,
and on any processor.
"""

import asyncio
import contextlib
import json
import shutil
import tempfile
from dataclasses import asdict
from pathlib import Path

import torch
from torch import nn

from benchmarks.harness.polling import until
from decoupled_diloco.config.loading import load_settings
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1.admin_pb2 import RecordEvaluationRequest
from diloco_fleet.replay.run import hash_of
from learner_client import Learner, ModuleParameters, OptimizerState
from learner_client.train.optimizer import UncompiledAdamW
from synchronizer_server.node.run_settings import choose_settings
from tests.compatibility.versions import pack
from tests.support.synchronizer.shard_kit import running

SYNC = 12
FLAGS = {"num_learners": 2, "quorum": 2, "total_tokens": 10**6}
FLAGS |= {"heartbeat_timeout_s": 120.0, "push_floor_s": 20.0}


class Trainee:
    """A model with an embedding and eleven matrices, which make twelve fragments."""

    def __init__(self, shard: int = 0) -> None:
        layers = (nn.Linear(6, 6, bias=False) for _ in range(SYNC - 1))
        self.model = nn.Sequential(nn.Embedding(16, 6), *layers)
        for parameter in self.model.parameters():
            nn.init.zeros_(parameter)
        self.parameters = ModuleParameters(self.model)
        self.inner_state = OptimizerState(self.model, UncompiledAdamW(self.model.parameters()))
        self._shard = shard

    def follow(self, entry) -> None:
        if entry.HasField("shard"):
            self._shard = entry.shard.position

    @torch.no_grad()
    def step(self, global_step: int) -> int:
        for x in self.model.parameters():
            codes = torch.arange(x.numel()).square() * (2 + self._shard) + global_step
            x.add_((codes % 17 - 8).view_as(x) / 256)
        return 8


def settings_in(folder: Path, **flags) -> RunSettings:
    """Returns the settings that ``diloco-synchronizer serve`` takes for a store and some flags."""

    def load(defaults):
        return load_settings(RunSettings, flags=flags, environ={}, defaults=defaults)

    return choose_settings(load, folder / "store").run


async def train(folder: Path, run: RunSettings, num_syncs: int) -> dict:
    """Begins or continues a run, and returns the hash of its model and its curves."""
    async with contextlib.AsyncExitStack() as stack:
        hub = await stack.enter_async_context(running(folder / "store", 1, run))
        sites = {}
        for shard, name in enumerate("ab"):
            trainee = Trainee(shard)
            learner = Learner(trainee.model, address=hub.address, learner_id=name, automatic="none")
            sites[await stack.enter_async_context(learner)] = trainee
            learner.trace.shard(learner.shard, shard)
        state = hub.engine.core.state
        for step in range(state.committed, state.committed + num_syncs * SYNC):
            for learner, trainee in sites.items():
                learner.step(num_tokens=trainee.step(step), loss=1 / (1 + step))
            await until(lambda t=step + 1: all(x.wait_synced(0, global_step=t) for x in sites))
        copy = {"term": state.term, "global_step": state.committed}
        await hub.engine.curves.record(RecordEvaluationRequest(**copy, values={"loss": 0.5}))
        curves = hub.engine.curves.current
        return {
            "hash": hash_of(x.digest for x in hub.engine.updates.versions()),
            "losses": list(map(list, curves.losses)),
            "evaluations": list(map(list, curves.evaluations["loss"])),
        }


def record(archive: Path) -> None:
    """Writes the store and the tape after five syncs. Embeddings are flattened from the fourth."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "stored")
        run = settings_in(folder, **FLAGS)
        readings = {"settings": asdict(run), "stored": asyncio.run(train(folder, run, 5))}
        copy = shutil.copytree(folder, Path(name, "continued"))
        readings["continued"] = asyncio.run(train(copy, settings_in(copy), 1))
        (folder / "readings.json").write_text(json.dumps(readings))
        (folder / "store/group-000/lock").unlink()
        pack(folder, archive)
