"""Moves blocks between the ranks' local tensors and a vector in rank 0's host memory.

Each rank sends one message, from host to host. Nothing is assembled on a device.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from learner_client.island.blocks import Block
from learner_client.island.ranks import ROOT_RANK, Ranks, reaching_ranks

Local = Callable[[str], Tensor]
"""Returns this rank's local tensor for a parameter name."""


class Gather:
    """Copies this rank's blocks and sends them to rank 0 asynchronously. A collective.

    Args:
        ranks: the island's ranks.
        blocks: the blocks of each rank.
        local: returns the tensors to read from.
        dtype: dtype of the vector.
    """

    def __init__(
        self, ranks: Ranks, blocks: Sequence[Sequence[Block]], local: Local, dtype: torch.dtype
    ) -> None:
        self._blocks = [[x for x in own if not x.is_replica] for own in blocks]
        self._lock = threading.Lock()
        self._works: list[dist.Work | None] = []
        flat = _packed(_local_views(self._blocks[ranks.rank], local), dtype)
        self._flats = {ranks.rank: flat}
        with reaching_ranks():
            if ranks.is_root:
                for rank, own in enumerate(self._blocks):
                    if own and rank != ROOT_RANK:
                        self._flats[rank] = _room_for(own, dtype)
                        self._works.append(dist.irecv(self._flats[rank], rank, ranks.bulk))
            elif flat.numel():
                self._works.append(dist.isend(flat, ROOT_RANK, ranks.bulk))
        self._failure: RuntimeError | None = None

    def wait(self) -> None:
        """Waits for this rank's transfers. Any thread may call it, any number of times."""
        with self._lock, reaching_ranks():
            works, self._works = self._works, []  # gloo allows only one wait per message.
            try:
                _wait_for(works)
            except RuntimeError as error:
                self._failure = error
            if self._failure is not None:
                raise self._failure

    def assemble(self, vector: Tensor) -> None:
        """Waits and fills the fragment's vector (CPU, one dimension). Only rank 0 calls it."""
        self.wait()
        for rank, flat in self._flats.items():
            _unpack(flat, [x.within(vector) for x in self._blocks[rank]])


def scatter(
    ranks: Ranks,
    blocks: Sequence[Sequence[Block]],
    local: Local,
    dtype: torch.dtype,
    vector: Tensor | None,
) -> None:
    """Overwrites every rank's blocks from rank 0's ``vector``. A collective; see `Gather`."""
    own = blocks[ranks.rank]
    if vector is None:
        flat = _room_for(own, dtype)
    else:
        flat = _packed([x.within(vector) for x in own], dtype)
    with reaching_ranks():
        if _are_replicated(blocks):
            dist.broadcast(flat, ROOT_RANK, ranks.bulk)
        elif vector is not None:
            works = [
                dist.isend(_packed([x.within(vector) for x in held], dtype), rank, ranks.bulk)
                for rank, held in enumerate(blocks)
                if held and rank != ROOT_RANK
            ]
            _wait_for(works)
        elif own:
            dist.recv(flat, ROOT_RANK, ranks.bulk)
    _unpack(flat, _local_views(own, local))


def _are_replicated(blocks: Sequence[Sequence[Block]]) -> bool:
    first, *others = blocks
    return all(len(own) == len(first) and all(x.is_replica for x in own) for own in others)


def _wait_for(works: Sequence[dist.Work | None]) -> None:
    for work in works:
        assert work is not None, "every rank is in the group"
        work.wait()


def _local_views(blocks: Sequence[Block], local: Local) -> list[Tensor]:
    return [local(x.piece.tensor)[x.in_local] for x in blocks]


def _room_for(blocks: Sequence[Block], dtype: torch.dtype) -> Tensor:
    return torch.empty(sum(x.num_elements for x in blocks), dtype=dtype, device="cpu")


def _packed(views: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    sizes = [view.numel() for view in views]
    flat = torch.empty(sum(sizes), dtype=dtype, device="cpu")
    for part, view in zip(flat.split_with_sizes(sizes), views, strict=True):
        part.view(view.shape).copy_(view)
    return flat


def _unpack(flat: Tensor, views: Sequence[Tensor]) -> None:
    for part, view in zip(flat.split_with_sizes([x.numel() for x in views]), views, strict=True):
        view.copy_(part.view(view.shape))
