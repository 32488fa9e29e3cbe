"""The persistent buffers of a model that is spread over ranks, such as BatchNorm's statistics.

Each buffer is read from its *owner*, the lowest rank that has it, and written on every rank that
has it. Rank 0 calls the base class's methods, and orders the other training threads to join in.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

import safetensors.torch
import torch
import torch.distributed as dist
from torch import nn

from learner_client.island.rpc.frames import reaching_ranks
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.model.module_buffers import ModuleBuffers, persistent_buffers


class IslandBuffers(ModuleBuffers):
    """The buffers of all ranks, which may hold different ones, as pipeline stages do.

    Creating it is a collective. Rank 0 then uses it, inside `Ranks.on_root`.
    """

    def __init__(self, ranks: Ranks, model: nn.Module) -> None:
        super().__init__(model)
        self._ranks = ranks
        # An all-gather that lists equal values once, with each rank's index in that list.
        distinct_sizes, index_by_rank = ranks.share_distinct(super()._sizes())
        sizes_by_first_rank = {
            index_by_rank.index(i): sizes for i, sizes in enumerate(distinct_sizes)
        }
        self._owners: dict[str, int] = {}
        for rank, sizes in sizes_by_first_rank.items():
            for name in sizes:
                self._owners.setdefault(name, rank)
        self._remote_sizes = {
            name: sizes_by_first_rank[rank][name]
            for name, rank in self._owners.items()
            if rank != ROOT_RANK
        }
        # Registers the methods that rank 0 may have the other ranks call.
        ranks.orders.add(self._receive, self._start_own_copy, self._send_own_copy)

    def write(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Overwrites the buffers on all ranks that hold them."""
        payload = bytearray(safetensors.torch.save(dict(tensors)))
        with self._ranks.order(self._receive, len(payload)):
            self._broadcast_and_write(payload)

    def _sizes(self) -> dict[str, int | None]:
        return super()._sizes() | self._remote_sizes

    def _start_copy(self, names: Collection[str]) -> None:
        """Has each owner begin its copy. No order is needed if rank 0 owns every buffer."""
        if self._remote_sizes:
            self._ranks.run(self._start_own_copy, list(names))
        else:
            self._start_own_copy(list(names))

    def _start_own_copy(self, names: list[str]) -> None:
        rank = self._ranks.rank
        super()._start_copy([name for name in names if self._owners.get(name, ROOT_RANK) == rank])

    def _finish_copy(self) -> dict[str, torch.Tensor]:
        copies = super()._finish_copy()
        if self._remote_sizes:
            with self._ranks.order(self._send_own_copy):
                copies |= self._gather(own={})  # Rank 0 sends nothing to itself.
        return copies

    def _send_own_copy(self) -> None:
        self._gather(super()._finish_copy())

    def _gather(self, own: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Sends buffers from their owners to rank 0, and returns them there."""
        ranks = self._ranks
        copies: dict[str, torch.Tensor] = {}
        payload = bytearray(safetensors.torch.save(own) if own else b"")
        sizes = ranks.share(len(payload))  # An all-gather.
        with reaching_ranks():
            if payload:
                dist.send(_as_tensor(payload), ROOT_RANK, ranks.group)
            for rank, num_bytes in enumerate(sizes if ranks.is_root else ()):
                if num_bytes:
                    received = bytearray(num_bytes)
                    dist.recv(_as_tensor(received), rank, ranks.group)
                    copies |= safetensors.torch.load(bytes(received))
        return copies

    def _receive(self, num_bytes: int) -> None:
        self._broadcast_and_write(bytearray(num_bytes))

    def _broadcast_and_write(self, payload: bytearray) -> None:
        with reaching_ranks():
            dist.broadcast(_as_tensor(payload), ROOT_RANK, self._ranks.group)
        tensors = safetensors.torch.load(bytes(payload))
        only_on_other_ranks = self._owners.keys() - persistent_buffers(self.module).keys()
        # The payload also has the buffers of other pipeline stages.
        super().write({name: x for name, x in tensors.items() if name not in only_on_other_ranks})


def _as_tensor(payload: bytearray) -> torch.Tensor:
    return torch.frombuffer(payload, dtype=torch.uint8)
