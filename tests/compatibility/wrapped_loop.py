"""A user's script that gives the learner a wrapped model; both versions run it unchanged.

Arguments: the wrapper and the synchronizer's address. It trains for eight global steps, and writes
the state with which it began and ended. The wrappers hold their model as the real ones do.
"""

import sys
import time

import torch
from safetensors.torch import save_file
from torch import nn

from learner_client import Learner, OptimizerState


class DeepSpeedEngine(nn.Module):
    __module__ = "deepspeed.runtime.engine"

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.module, self.world_size = model, 1
        self.optimizer = self.basic_optimizer = None  # as without ZeRO and master weights


class _FabricModule(nn.Module):
    __module__ = "lightning.fabric.wrappers"

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._forward_module = self._original_module = model

    def state_dict(self, **options):
        return self._original_module.state_dict(**options)


WRAPPERS = {"deepspeed": (DeepSpeedEngine, "module"), "fabric": (_FabricModule, "_forward_module")}


def build() -> nn.Module:
    """A model with a frozen layer, buffers and tied weights, each of which has names in a run."""
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Embedding(16, 8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Linear(8, 16)
    )
    model[1].requires_grad_(False)
    model[4].weight = model[0].weight
    return model


def main(kind: str, address: str) -> None:
    (wrapper, prefix), model = WRAPPERS[kind], build()
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.03)
    with Learner(
        wrapper(model),
        optimizer,
        address=address,
        learner_id="learner-0",
        tokens_per_step=32,
        checkpoints="checkpoints",
        frozen_weights="fixed",
        embedding_names=[f"{prefix}.0.weight"],
        merged_buffers=f"{prefix}.*.running_mean",
    ) as learner:
        state = OptimizerState(model, optimizer)
        save_file(state.capture() | dict(model[2].named_buffers()), "first.safetensors")
        end = learner.global_step + 8
        while learner.global_step < end:
            tokens = torch.randint(0, 16, (32,))
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(tokens), (tokens + 1) % 16).backward()
            optimizer.step()
            time.sleep(0.01)
        save_file(state.capture() | dict(model[2].named_buffers()), "last.safetensors")


if __name__ == "__main__":
    main(*sys.argv[1:])
