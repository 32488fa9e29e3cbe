"""Moves blocks between the ranks' local tensors and a vector in rank 0's host memory.

Messages go from host to host. No device ever holds more than its own blocks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from learner_client.island.blocks import Block
from learner_client.island.ranks import ROOT_RANK, Ranks, reaching_ranks
from learner_client.model.buffer_pool import host_vector
from learner_client.model.side_stream import HostCopy, SideStream, slabs_of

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
                        self._flats[rank] = room_for(own, dtype)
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
            unpack(flat, [x.within(vector) for x in self._blocks[rank]])


def copy_to_host(blocks: Sequence[Block], local: Local, side: SideStream | None) -> HostCopy:
    """Copies this rank's blocks into one fp32 vector. With ``side``, it does not wait for it."""
    views = _local_views(blocks, local)
    if side is None:
        return HostCopy(slabs_of(_packed(views, torch.float32)))
    flat = torch.empty(_size_of(blocks), dtype=torch.float32, device=side.device)
    return side.to_host(_pack(views, flat))


def split_by_rank(
    blocks: Sequence[Sequence[Block]], dtype: torch.dtype, vector: Tensor
) -> list[Tensor]:
    """Returns each rank's blocks of a fragment's vector, laid end to end."""
    if _are_replicated(blocks):
        return [vector.to(dtype)] * len(blocks)
    return [_packed([x.within(vector) for x in own], dtype) for own in blocks]


def scatter(
    ranks: Ranks,
    blocks: Sequence[Sequence[Block]],
    local: Local,
    dtype: torch.dtype,
    vector: Tensor | None,
) -> None:
    """Overwrites every rank's blocks from rank 0's ``vector``. A collective; see `Gather`."""
    own = blocks[ranks.rank]
    flats = None if vector is None else split_by_rank(blocks, dtype, vector)
    flat = room_for(own, dtype) if flats is None else flats[ROOT_RANK]
    _distribute(ranks, blocks, flats, slabs_of(flat))
    unpack(flat, _local_views(own, local))


def scatter_update(
    ranks: Ranks,
    fragment: int,
    blocks: Sequence[Sequence[Block]],
    local: Local,
    *,
    flats: Sequence[Tensor] | None,
    side: SideStream | None,
) -> None:
    """Like `scatter`, for rank 0's fp32 ``flats`` from `split_by_rank`.

    With ``side``, a rank receives into pinned memory and does not wait for the copy to its device.
    """
    own = blocks[ranks.rank]
    if side is None:
        flat = room_for(own, torch.float32) if flats is None else flats[ROOT_RANK]
        _distribute(ranks, blocks, flats, slabs_of(flat))
    else:
        if flats is None:
            slabs = side.pinned(_size_of(own))
        else:
            slabs = side.staged(fragment, flats[ROOT_RANK])
        _distribute(ranks, blocks, flats, slabs)
        flat = side.to_device(slabs)
    unpack(flat, _local_views(own, local))


def _distribute(
    ranks: Ranks,
    blocks: Sequence[Sequence[Block]],
    flats: Sequence[Tensor] | None,
    own: Sequence[Tensor],
) -> None:
    """Sends rank 0's ``flats`` into the slabs, ``own``, of the other ranks."""
    with reaching_ranks():
        if _are_replicated(blocks):
            works = [dist.broadcast(slab, ROOT_RANK, ranks.bulk, async_op=True) for slab in own]
        elif flats is None:
            works = [dist.irecv(slab, ROOT_RANK, ranks.bulk) for slab in own]
        else:
            works = [
                dist.isend(slab, rank, ranks.bulk)
                for rank, flat in enumerate(flats)
                if rank != ROOT_RANK
                for slab in slabs_of(flat)
            ]
        _wait_for(works)


def _are_replicated(blocks: Sequence[Sequence[Block]]) -> bool:
    first, *others = blocks
    return all(len(own) == len(first) and all(x.is_replica for x in own) for own in others)


def _wait_for(works: Sequence[dist.Work | None]) -> None:
    for work in works:
        assert work is not None, "every rank is in the group"
        work.wait()


def _local_views(blocks: Sequence[Block], local: Local) -> list[Tensor]:
    return [local(x.piece.tensor)[x.in_local] for x in blocks]


def _size_of(blocks: Sequence[Block]) -> int:
    return sum(x.num_elements for x in blocks)


def room_for(blocks: Sequence[Block], dtype: torch.dtype) -> Tensor:
    """Returns an uninitialized host vector for blocks that are laid end to end."""
    return host_vector(_size_of(blocks), dtype)


def _packed(views: Sequence[Tensor], dtype: torch.dtype) -> Tensor:
    return _pack(views, host_vector(sum(view.numel() for view in views), dtype))


def _pack(views: Sequence[Tensor], flat: Tensor) -> Tensor:
    for part, view in zip(flat.split_with_sizes([x.numel() for x in views]), views, strict=True):
        part.view(view.shape).copy_(view)
    return flat


def unpack(flat: Tensor, views: Sequence[Tensor]) -> None:
    """Copies consecutive parts of a vector into the views."""
    for part, view in zip(flat.split_with_sizes([x.numel() for x in views]), views, strict=True):
        view.copy_(part.view(view.shape))
