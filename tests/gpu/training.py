"""Trains a small model as one learner or one rank, through the public interface alone.

python training.py KIND DEVICE ADDRESS FOLDER

Beside the trained block, the model has a marker block, whose weights all rise by the same amount in
each step. Merging keeps that so, and a copy that is torn, early or misplaced does not. A GPU is
kept behind the host, so that a transfer which does not wait for it reads the wrong values.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel

from benchmarks.harness.contexts import check_no_other_context
from learner_client import Island, Learner

SINGLE = ("single", "compiled")
WIDTHS = {"cpu": 32, "standin": 32, "cuda": 1024}
"""On a GPU, a matrix spans several pinned slabs."""
RISE = 2.0**-6
BATCH = 64
LAG_CYCLES = 20_000_000


class Model(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.trained, self.marker = (
            nn.Sequential(nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
            for _ in range(2)
        )

    def forward(self, inputs):
        return self.trained(inputs) + 0 * self.marker(inputs)


def parallelized(model, kind, device):
    """Returns the module to call, and the number of this rank's batch."""
    if kind in SINGLE:
        return torch.compile(model) if kind == "compiled" else model, 0
    if kind == "ddp":
        return DistributedDataParallel(model), dist.get_rank()
    size = dist.get_world_size()
    tp = {"fsdp2": 1, "tp": size, "fsdp2+tp": 2}[kind]
    mesh = init_device_mesh(device, (size // tp, tp), mesh_dim_names=("dp", "tp"))
    for block in (model.trained, model.marker) if "tp" in kind else ():
        parallelize_module(block, mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    if "fsdp2" in kind:
        fully_shard(model, mesh=mesh["dp"])
    return model, mesh["dp"].get_local_rank()


def local(parameter):
    return (parameter.to_local() if isinstance(parameter, DTensor) else parameter).detach()


def whole(parameter):
    return (parameter.full_tensor() if isinstance(parameter, DTensor) else parameter).detach().cpu()


def train(kind, device, width, address):
    """Returns the final weights, the losses, and each step's largest spread of a marker's rise."""
    torch.manual_seed(0)
    model = Model(width).to(device)
    module, number = parallelized(model, kind, device)
    optimizer = torch.optim.AdamW(model.trained.parameters(), lr=0.1 / width)
    torch.manual_seed(number)
    inputs, losses, spreads = torch.randn(BATCH, width).to(device), [], []
    initial = [local(x).clone() for x in model.marker.parameters()]
    member = Learner(model, address=address, learner_id="a") if kind in SINGLE else None
    with member or Island(module, address=address, learner_id="a") as learner:
        while not learner.finished:
            loss = (module(inputs) - inputs).square().mean()
            loss.backward()
            optimizer.step()
            model.zero_grad()
            if device == "cuda":
                torch.cuda._sleep(LAG_CYCLES)
            markers = [local(x).add_(RISE) for x in model.marker.parameters()]
            learner.step(num_tokens=BATCH)
            # Nothing here reads a value on the host, which would wait for the device.
            rises = [(x - first).aminmax() for x, first in zip(markers, initial, strict=True)]
            spreads.append(torch.stack([x.max - x.min for x in rises]).max())
            losses.append(loss.detach())
            time.sleep(0.005)
        learner.adopt_published(60)
    weights = {name: whole(x) for name, x in model.named_parameters()}
    return weights | {"losses": torch.stack(losses).cpu(), "spreads": torch.stack(spreads).cpu()}


def main(kind, device, address, folder):
    width = WIDTHS[device]
    if device == "standin":
        from benchmarks.harness import standin

        standin.install()
        torch.compiler.set_stance(force_backend="aot_eager")  # Inductor would need Triton.
        device = "cuda"
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    if device == "cuda":
        torch.cuda.set_device(local_rank)
    if kind not in SINGLE:
        dist.init_process_group("nccl" if device == "cuda" else "gloo")
    save_file(
        train(kind, device, width, address), Path(folder, f"rank-{os.environ.get('RANK', '0')}")
    )
    if device == "cuda":
        check_no_other_context(local_rank)
    if kind not in SINGLE:
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
