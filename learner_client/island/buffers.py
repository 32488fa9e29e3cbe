"""An island's persistent buffers. Rank 0 offers its own, and every rank receives the run's."""

from __future__ import annotations

from collections.abc import Mapping

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

from learner_client.island.ranks import ROOT_RANK, Ranks, reaching_ranks
from learner_client.model.module_buffers import ModuleBuffers


class IslandBuffers(ModuleBuffers):
    """Created on every rank, and used on rank 0."""

    def __init__(self, ranks: Ranks, model: nn.Module) -> None:
        super().__init__(model)
        self._ranks = ranks
        ranks.orders["buffers"] = lambda num_bytes: self._broadcast(bytearray(num_bytes))

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the buffers on all ranks. Call it inside `Ranks.on_root`."""
        payload = bytearray(safetensors.torch.save(dict(tensors)))
        with self._ranks.order("buffers", len(payload)):
            self._broadcast(payload)

    def _broadcast(self, payload: bytearray) -> None:
        with reaching_ranks():
            dist.broadcast(
                torch.frombuffer(payload, dtype=torch.uint8), ROOT_RANK, self._ranks.bulk
            )
        super().write(safetensors.torch.load(bytes(payload)))
