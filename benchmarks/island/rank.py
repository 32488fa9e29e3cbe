"""One rank of a sharded job whose inner step is a sleep, as on a GPU. FSDP2 needs only torch.

python -m benchmarks.island.rank ANSWERS SYSTEM HUB MILLIONS STEP_S

It writes its figures as one line of JSON to the file ANSWERS, and waits to be killed.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, NamedTuple, Protocol

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

from benchmarks.cost.counters import peak_memory, resident_memory
from benchmarks.peers.job import TENSORS

WARM_UP_SYNCS: Final = 1
MEASURED_SYNCS: Final = 2
_WIDTH: Final = 2048
_STRIDE: Final = 12
"""A step moves every 12th matrix."""


class Member(Protocol):
    """A system's part in one rank. Creating it joins the run."""

    def step(self) -> int:
        """Ends an inner step; returns the full syncs that have been applied."""


class Job(NamedTuple):
    """A model, its number of parameters, and a function that adds noise to its n-th matrix."""

    model: nn.Module
    size: int
    move: Callable[[int], object]


def matrices(millions: float, count: int = TENSORS) -> nn.Module:
    """Returns a model of equal matrices."""
    rows = max(dist.get_world_size(), round(millions * 1e6 / count / _WIDTH))
    return nn.Sequential(*(nn.Linear(_WIDTH, rows, bias=False) for _ in range(count)))


def make_job(millions: float) -> Job:
    """Returns fp32 matrices under FSDP2. No rank ever allocates a whole one."""
    with torch.device("meta"):
        model = matrices(millions)
    fully_shard(model)
    shards = shards_of(model.to_empty(device="cpu"))
    for shard in shards:
        shard.normal_(0, 0.02)
    noise = 1e-3 * torch.randn_like(shards[0])
    return Job(model, sum(x.numel() for x in model.parameters()), lambda i: shards[i].add_(noise))


def shards_of(model: nn.Module) -> list[torch.Tensor]:
    """Returns this rank's part of each parameter."""
    return [x.to_local().detach() for x in model.parameters() if isinstance(x, DTensor)]


def measure(system: str, hub: str, millions: float, step_s: float) -> dict[str, float]:
    """Returns peak bytes beyond the model per parameter, and CPU ns per parameter and full sync.

    ``per_cent`` is the share of the loop's wall time inside ``step``.
    """
    module = importlib.import_module(f"benchmarks.island.with_{system}")
    model, size, move = getattr(module, "make_job", make_job)(millions)
    Path("/proc/self/clear_refs").write_text("5")  # Forgets the peak of building the model.
    with_model = resident_memory(os.getpid())
    member: Member = module.Member(model, hub)
    marks: dict[int, tuple[float, ...]] = {}
    training_s = in_step_s = stalled_s = 0.0
    num_steps = 0
    while WARM_UP_SYNCS + MEASURED_SYNCS not in marks:
        began = time.thread_time()
        for index in range(num_steps % _STRIDE, TENSORS, _STRIDE):
            move(index)
        training_s += time.thread_time() - began
        time.sleep(step_s)
        dist.barrier()  # Stands for the collectives of training, which keep ranks together.
        began = time.thread_time()
        entered = time.monotonic()
        num_syncs = member.step()
        in_step_s += time.thread_time() - began
        stalled_s += time.monotonic() - entered
        num_steps += 1
        mark = time.process_time() - training_s, in_step_s, stalled_s, time.monotonic()
        marks.setdefault(num_syncs, mark)
    first = marks[WARM_UP_SYNCS]
    last = marks[WARM_UP_SYNCS + MEASURED_SYNCS]
    cpu_s, in_step_s, stalled_s, loop_s = (b - a for a, b in zip(first, last, strict=True))
    return {
        "memory": (peak_memory(os.getpid()) - with_model) / size,
        "cpu": 1e9 * cpu_s / MEASURED_SYNCS / size,
        "step": 1e9 * in_step_s / MEASURED_SYNCS / size,
        "per_cent": 100 * stalled_s / loop_s,
    }


if __name__ == "__main__":
    dist.init_process_group("gloo")
    figures = measure(sys.argv[2], sys.argv[3], float(sys.argv[4]), float(sys.argv[5]))
    Path(sys.argv[1]).write_text(json.dumps(figures) + "\n")
    input()
