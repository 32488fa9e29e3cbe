"""Writes learner checkpoints with whichever version is imported; record.py calls it."""

import contextlib
import json
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file

from learner_client import Island
from tests.compatibility.stored import digests
from tests.compatibility.versions import pack
from tests.support.learner import island_cases as cases
from tests.support.learner.island_cases import restart
from tests.support.learner.island_ranks import Job
from tests.support.run_settings import paper_settings

CHECKPOINTS = Path(__file__).with_name("checkpoint-2")
"""The first files of format 2, which were written before release 0.3.0."""
ISLANDS = ("fsdp", "ddp", "zero")


def continue_island(path: str, num_steps: int) -> dict:
    """Gives an island the state in a file, if there is one, and steps. Runs on every rank."""
    settings = paper_settings(num_learners=1, num_fragments=3, overlap=1)
    model = cases.spread("fsdp")
    for parameter in model.parameters():
        torch.nn.init.ones_(parameter)  # Random weights would depend on the processor.
    island = Island(model, learner_id="island", mode="local", settings=settings)
    is_first = not Path(path).exists()
    if not is_first:
        island.load_state_dict(load_file(path))
    with island:
        for _ in range(num_steps):
            island.step(num_tokens=8)
        state: dict[str, torch.Tensor] = island.state_dict()
    if is_first and dist.get_rank() == 0:
        save_file(state, path)
    return {"steps": [island.local_step, island.global_step], "state": digests(state)}


def record(target: Path) -> None:
    """Writes an archive of the files and of the values that they hold."""
    target.mkdir()
    with tempfile.TemporaryDirectory() as folder:
        files = Path(folder, "files")
        readings = {"plain": restart("plain", str(files / "plain"), 3)}
        with contextlib.closing(Job(__name__, Path(folder))) as job:
            readings |= {x: job.run(restart, x, str(files / x), 3) for x in ISLANDS}
            job.run(continue_island, str(files / "state.safetensors"), 3)
            readings["state"] = job.run(continue_island, str(files / "state.safetensors"), 0)
        (files / "readings.json").write_text(json.dumps(readings))
        pack(files, target / "files.tar.xz")
