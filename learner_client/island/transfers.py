"""Moves blocks between the ranks' local tensors and their ranges, from host to host.

No device ever holds more than its own blocks. A *flat* vector has a rank's blocks end to end, in
the order of their owners.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from learner_client.island.blocks import (
    Block,
    BlockKey,
    Blocks,
    Parcel,
    Routing,
    all_of,
    dense_strides,
    keys_of,
)
from learner_client.island.rpc.calls import Call
from learner_client.model.buffer_pool import host_vector
from learner_client.model.copying import copy_all

Local = Callable[[str], Tensor]
"""Returns this rank's local tensor of a name."""


def size_of(blocks: Blocks) -> int:
    """Returns the number of elements of a flat vector."""
    return _count(all_of(blocks))


def in_flat(blocks: Blocks, local: Local, flat: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Returns each block as a view of a flat vector, and as a view of its local tensor."""
    own = all_of(blocks)
    return list(zip(_cut(flat, own), (local(x.name)[x.region] for x in own), strict=True))


def in_range(blocks: Sequence[Block], local: Local, vector: Tensor) -> list[tuple[Tensor, Tensor]]:
    """Like `in_flat`, for the blocks' places in a range."""
    return [(x.within(vector), local(x.name)[x.region]) for x in blocks]


def views_of_flat(blocks: Blocks, flat: Tensor) -> dict[BlockKey, Tensor]:
    """Returns each block as a view of a flat vector."""
    return dict(zip(keys_of(blocks), _cut(flat, all_of(blocks)), strict=True))


def views_of_range(blocks: Blocks, owner: int, vector: Tensor) -> dict[BlockKey, Tensor]:
    """Returns each block of one owner as a view of its range."""
    return {x.key(owner): x.within(vector) for x in blocks.get(owner, ())}


def pack(blocks: Blocks, local: Local, flat: Tensor) -> Tensor:
    """Copies blocks of the local tensors into a flat vector, and returns that."""
    copy_all(in_flat(blocks, local, flat))
    return flat


def unpack(blocks: Blocks, local: Local, flat: Tensor) -> None:
    """Undoes `pack`."""
    copy_all((held, packed) for packed, held in in_flat(blocks, local, flat))


def gather(
    call: Call, rank: int, routing: Routing, flat: Tensor, vector: Tensor | None = None
) -> Tensor:
    """Sends the flat vector of ``routing.reads`` to the owners, and returns this rank's range.

    If ``vector`` is given, that is the range, with the blocks that ``routing`` leaves out.
    """
    sends = _by_rank(flat, routing.reads)
    sources = routing.sources
    own = sends.pop(rank, None)
    if own is not None and sources.keys() == {rank} and _is_in_order(sources[rank]):
        call.exchange(sends.items(), ())
        return own
    if vector is None:
        vector = host_vector(routing.size, flat.dtype)
    direct = {k: _span(vector, x) for k, x in sources.items() if k != rank and _is_in_order(x)}
    others = {k: x for k, x in sources.items() if k != rank and k not in direct}
    packed = _by_rank(host_vector(size_of(others), flat.dtype), others)
    call.exchange(sends.items(), (direct | packed).items())
    for source, part in (packed if own is None else packed | {rank: own}).items():
        blocks = sources[source]
        copy_all(zip((x.within(vector) for x in blocks), _cut(part, blocks), strict=True))
    return vector


def spread(call: Call, rank: int, routing: Routing, vector: Tensor) -> Tensor:
    """Sends this rank's range to its holders, and returns the flat vector of ``routing.writes``."""
    sends = _packed([x for x in routing.outbound if x.receiver != rank], vector)
    own = routing.writes.get(rank, ())
    if routing.writes.keys() == {rank} and _is_in_order(own):
        call.exchange(sends, ())
        return _span(vector, own)
    flat = host_vector(size_of(routing.writes), vector.dtype)
    parts = flat.split_with_sizes([_count(x.blocks) for x in routing.inbound])
    from_owners = []
    from_group = []
    to_group: list[tuple[int, Tensor]] = []
    for parcel, part in zip(routing.inbound, parts, strict=True):
        if parcel.owner == rank:
            _pack_range(own, vector, part)
        elif parcel.receiver == rank:
            from_owners.append((parcel.owner, part))
            to_group += [(other, part) for other in parcel.group if other != rank]
        else:
            from_group.append((parcel.receiver, part))
    call.exchange(sends, from_owners)
    call.exchange(to_group, from_group)
    return flat


def _packed(parcels: Sequence[Parcel], vector: Tensor) -> list[tuple[int, Tensor]]:
    """Returns the receiver and the values of each parcel of a range. Replicas share one copy."""
    copies: dict[object, Tensor] = {}

    def values_of(blocks: Sequence[Block]) -> Tensor:
        if _is_in_order(blocks):
            return _span(vector, blocks)
        places = tuple((x.offset, x.shape) for x in blocks)
        if places not in copies:
            copies[places] = host_vector(_count(blocks), vector.dtype)
            _pack_range(blocks, vector, copies[places])
        return copies[places]

    return [(x.receiver, values_of(x.blocks)) for x in parcels]


def _pack_range(blocks: Sequence[Block], vector: Tensor, out: Tensor) -> None:
    copy_all(zip(_cut(out, blocks), (x.within(vector) for x in blocks), strict=True))


def _count(blocks: Sequence[Block]) -> int:
    return sum(x.num_elements for x in blocks)


def _by_rank(flat: Tensor, blocks: Blocks) -> dict[int, Tensor]:
    sizes = [_count(each) for each in blocks.values()]
    return dict(zip(blocks, torch.split_with_sizes(flat, sizes), strict=True))


def _cut(flat: Tensor, blocks: Sequence[Block]) -> list[Tensor]:
    views = []
    at = flat.storage_offset()
    for block in blocks:
        views.append(flat.as_strided(block.shape, dense_strides(block.shape), at))
        at += block.num_elements
    return views


def _is_in_order(blocks: Sequence[Block]) -> bool:
    """Whether blocks lie in their range as in a flat vector, so that they need no copy."""
    at = blocks[0].offset
    for block in blocks:
        last = sum((n - 1) * step for n, step in zip(block.shape, block.strides, strict=True))
        if block.offset != at or last + 1 != block.num_elements:
            return False
        at += block.num_elements
    return True


def _span(vector: Tensor, blocks: Sequence[Block]) -> Tensor:
    return vector.narrow(0, blocks[0].offset, _count(blocks))
