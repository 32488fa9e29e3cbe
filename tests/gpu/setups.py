"""Common ways to put a small model and its optimizer on a device."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import CPUOffloadPolicy, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.optim import AdamW

WIDTH = 8


def network() -> nn.Sequential:
    """Has buffers, and draws from the device's generator."""
    block = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
    return nn.Sequential(
        nn.Linear(WIDTH, 16), nn.BatchNorm1d(16), nn.Dropout(0.05), block, nn.Linear(16, WIDTH)
    )


class MasterSGD(torch.optim.Optimizer):
    """Keeps fp32 copies of the weights, beside them or on the host."""

    def __init__(self, parameters, lr, place=None):
        super().__init__(parameters, {"lr": lr})
        self._place = place

    @torch.no_grad()
    def step(self):
        (group,) = self.param_groups
        for weight in group["params"]:
            if not (state := self.state[weight]):
                state["master"] = weight.to(self._place, torch.float32)
                state["momentum"] = torch.zeros_like(state["master"])
            state["momentum"].mul_(0.9).add_(weight.grad.to(state["master"]))
            weight.copy_(state["master"].sub_(state["momentum"], alpha=group["lr"]))


def zero_adamw(parameters, lr):
    from torch.distributed.optim import ZeroRedundancyOptimizer  # The import warns.

    return ZeroRedundancyOptimizer(parameters, AdamW, lr=lr)


def capturable_adamw(parameters, lr):
    """Its rate and its step counts are tensors on the device."""
    first = parameters[0]
    return AdamW(parameters, lr=first.new_tensor(lr), capturable=not first.is_cpu)


def on_own_stream(model):
    if not model[0].weight.is_cpu:
        torch.accelerator.synchronize()
        torch.accelerator.set_stream(torch.Stream(model[0].weight.device))
    return model


def sharded(model, tensor_parallel=1, **options):
    shape = torch.distributed.get_world_size() // tensor_parallel, tensor_parallel
    mesh = init_device_mesh(model[0].weight.device.type, shape, mesh_dim_names=("dp", "tp"))
    if tensor_parallel > 1:
        parallelize_module(model[3], mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
    mixed = MixedPrecisionPolicy(torch.bfloat16, torch.float32, output_dtype=torch.float32)
    fully_shard(model[3], mesh=mesh["dp"], mp_policy=mixed, **options)
    return fully_shard(model, mesh=mesh["dp"], **options)


def offloaded(model):
    return sharded(model, offload_policy=CPUOffloadPolicy(pin_memory=not model[0].weight.is_cpu))


@dataclass(frozen=True)
class Setup:
    ranks: int = 0
    prepare: Callable[[nn.Module], nn.Module] = lambda model: model
    optimizer: Callable[..., torch.optim.Optimizer] = AdamW
    has_loss_scaling: bool = False


SETUPS = {
    "fp16": Setup(optimizer=partial(AdamW, fused=True), has_loss_scaling=True),
    "own-stream": Setup(prepare=on_own_stream),
    "masters": Setup(prepare=nn.Module.bfloat16, optimizer=MasterSGD),
    "host-masters": Setup(prepare=nn.Module.bfloat16, optimizer=partial(MasterSGD, place="cpu")),
    "ddp": Setup(2, DistributedDataParallel, capturable_adamw),
    "zero": Setup(2, DistributedDataParallel, zero_adamw),
    "fsdp2": Setup(2, sharded),
    "fsdp2-offload": Setup(2, offloaded),
    # One foreach operator cannot take tensors of two meshes.
    "fsdp2+tp": Setup(4, partial(sharded, tensor_parallel=2), partial(AdamW, foreach=False)),
}
