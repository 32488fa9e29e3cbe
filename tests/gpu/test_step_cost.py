"""Measures what a learner adds to a step, beside what `diloco plan` computes, for the report."""

import math
import os
import time
from collections import deque
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

from benchmarks.cost.counters import peak_memory, resident_memory
from decoupled_diloco.settings import RunSettings
from diloco_fleet.planning.model import FleetModel
from diloco_fleet.planning.ranks import Hosts, size_rank
from learner_client import Island, Learner
from tests.support.devices import TEST_DEVICE

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]

LAYERS = 24
RUN = {"num_learners": 1, "num_fragments": LAYERS, "sync_interval": LAYERS}
WIDTH = 2048 if TEST_DEVICE == "cuda" else 512
BATCH = 8
BUSY_S = 0.2
"""Stands for the work of a real batch, without its memory."""
CYCLES_PER_S = 1.5e9
WARM_UP_STEPS = 6
MIB = 2**20


class Loop:
    def __init__(self, device: str) -> None:
        torch.manual_seed(0)
        self.has_gpu = device == "cuda"
        layers = [nn.Linear(WIDTH, WIDTH, bias=False, device=device) for _ in range(LAYERS)]
        self.model = nn.Sequential(*layers)
        for layer in layers:
            nn.init.normal_(layer.weight, std=WIDTH**-0.5)
        if dist.is_initialized():
            mesh = dist.init_device_mesh(device, (dist.get_world_size(),))
            fully_shard(self.model, mesh=mesh)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-6, fused=True)
        self.batch = torch.randn(BATCH, WIDTH, device=device)
        self.ends = deque(maxlen=2)

    def measure(self, num_steps: int, learner: Learner | Island | None = None) -> dict[str, float]:
        """Returns means per step, and the peaks of device and pinned memory in bytes."""
        before = self._counts_after(WARM_UP_STEPS, learner)
        after = self._counts_after(num_steps, learner)
        found = {name: (x - before[name]) / num_steps for name, x in after.items()}
        if not self.has_gpu:
            return found | dict.fromkeys(("device", "reserved", "pinned"), math.nan)
        host = getattr(torch.cuda, "host_memory_stats", dict)()
        # Earlier versions of torch count the blocks that they keep for reuse only as reserved.
        pinned = host.get("reserved_bytes.peak", host.get("allocated_bytes.peak", math.nan))
        return found | {
            "device": torch.cuda.max_memory_allocated(),
            "reserved": torch.cuda.max_memory_reserved(),
            "pinned": pinned,
        }

    def _counts_after(self, num_steps: int, learner: Learner | Island | None) -> dict[str, float]:
        for _ in range(num_steps):
            (self.model(self.batch) - self.batch).square().mean().backward()
            if self.has_gpu:
                torch.cuda._sleep(int(BUSY_S * CYCLES_PER_S))
            else:
                time.sleep(BUSY_S)
            self.optimizer.step()
            self.optimizer.zero_grad()
            # Otherwise the plain loop would fill the device's queue, and autograd's thread spin.
            if self.has_gpu:
                self.ends.append(torch.cuda.current_stream().record_event())
                self.ends[0].synchronize()
        if self.has_gpu:
            torch.cuda.synchronize()
        return {
            "step_s": time.perf_counter(),
            # The training thread spins while it waits for its device, so it is left out.
            "cpu_s": time.process_time() - time.thread_time(),
            "rounds": 0 if learner is None else learner.global_step,
        }


def added_cost(device: str, address: str, folder: Path) -> dict[str, float]:
    loop = Loop(device)
    plain = loop.measure(LAYERS // 2)
    resident = resident_memory(os.getpid())
    with (Island if dist.is_initialized() else Learner)(
        loop.model,
        loop.optimizer,
        tokens_per_step=BATCH,
        address=address,
        learner_id="a",
        checkpoints=folder,
    ) as learner:
        ours = loop.measure(2 * LAYERS, learner)
        inside_s = learner.overhead.median_s
    return {name: x - plain[name] for name, x in ours.items()} | {
        "plain_s": plain["step_s"],
        "inside_s": inside_s,
        "host": peak_memory(os.getpid()) - resident,
    }


def beside_the_plan(added: dict[str, float], num_ranks: int) -> dict[str, tuple[float, float]]:
    """Returns the rows of the report's table. NaN is a figure that does not exist."""
    plain_s, step_s = added["plain_s"], added["plain_s"] + added["step_s"]
    model = FleetModel(params=LAYERS * WIDTH**2, step=plain_s)
    plan = size_rank(model, RunSettings.from_recipe(**RUN), Hosts(ranks=num_ranks))
    host_bytes = plan.memory_bytes + (TEST_DEVICE != "cpu") * plan.pinned_bytes
    return {
        "Step without a learner, ms": (1e3 * plain_s, math.nan),
        "Step with it, ms": (1e3 * step_s, 1e3 * model.step),
        "Median inside `learner.step`, ms": (1e3 * added["inside_s"], math.nan),
        "H": (LAYERS / added["rounds"], LAYERS),
        "Added busy cores": (added["cpu_s"] / step_s, plan.busy_cores),
        "Added GPU memory, MiB": (added["device"] / MIB, plan.device_bytes / MIB),
        "Added reserved GPU memory, MiB": (added["reserved"] / MIB, plan.device_bytes / MIB),
        "Added pinned memory, MiB": (added["pinned"] / MIB, plan.pinned_bytes / MIB),
        "All added host memory with a checkpoint, MiB": (added["host"] / MIB, host_bytes / MIB),
    }


@pytest.mark.parametrize("kind", ["single", "fsdp2"])
def test_a_timed_loop_merges_and_saves(on_device, kind, tmp_path, record_property):
    available = max(torch.cuda.device_count(), 2) if TEST_DEVICE == "cuda" else 2
    ranks = available if kind == "fsdp2" else 0
    hub, folder = on_device.serve(**RUN), tmp_path / "saved"
    found = on_device.run(added_cost, on_device.device, hub.address, folder, ranks=ranks)
    highest = {name: max(x[name] for x in found) for name in found[0]}
    assert highest["rounds"] > 0
    assert list(folder.rglob("*.safetensors")), "the plan's host memory includes a checkpoint"
    setup = f"FSDP2 on {ranks} ranks" if ranks else "One learner"
    title = f"{setup}, {LAYERS * WIDTH**2 / 1e6:.0f}M parameters"
    record_property("step_cost", {title: beside_the_plan(highest, len(found))})
