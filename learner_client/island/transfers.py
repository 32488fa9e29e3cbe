"""Moves blocks between the ranks' local tensors and their ranges, from host to host.

A holder's blocks travel in a *flat* vector, which has them end to end in the order of their owners.
No device ever holds more than its own blocks.

All ranks must call `gather` and `spread` together, in the same background job.
``call.exchange(sends, receives)`` sends and fills tensors, each paired with the other end's rank. A
`Routing` lists this rank's blocks by owner, as ``reads`` to send and ``writes`` to get back, and
the blocks of its own range by sender, as ``sources``.
"""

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
_Pairs = list[tuple[Tensor, Tensor]]


def size_of(blocks: Blocks) -> int:
    """Returns the number of elements of a flat vector."""
    return _count_elements(all_of(blocks))


def pair_with_flat(blocks: Blocks, local: Local, flat: Tensor) -> _Pairs:
    """Returns each block as a view of a flat vector, and as a view of its local tensor."""
    own = all_of(blocks)
    views = _split_into_blocks(flat, own)
    return [(view, local(x.name)[x.region]) for view, x in zip(views, own, strict=True)]


def views_of_flat(blocks: Blocks, flat: Tensor) -> dict[BlockKey, Tensor]:
    """Returns each block as a view of a flat vector."""
    return dict(zip(keys_of(blocks), _split_into_blocks(flat, all_of(blocks)), strict=True))


def views_of_range(blocks: Blocks, owner: int, vector: Tensor) -> dict[BlockKey, Tensor]:
    """Returns each block of one owner as a view of its range."""
    return {x.key(owner): x.within(vector) for x in blocks.get(owner, ())}


def read(call: Call, routing: Routing, local: Local, dtype: torch.dtype = torch.float32) -> Tensor:
    """Sends blocks of the local tensors to their owners, and returns this rank's range."""
    flat = host_vector(size_of(routing.reads), dtype)
    copy_all(pair_with_flat(routing.reads, local, flat))
    return gather(call, routing, flat)


def write(call: Call, routing: Routing, local: Local, vector: Tensor) -> None:
    """Undoes `read`: it writes this rank's range into the local tensors of all its holders."""
    flat = spread(call, routing, vector)
    copy_all((held, packed) for packed, held in pair_with_flat(routing.writes, local, flat))


def gather(call: Call, routing: Routing, flat: Tensor, vector: Tensor | None = None) -> Tensor:
    """Sends the flat vector of ``routing.reads`` to the owners, and returns this rank's range.

    If ``vector`` is given, it is filled and returned. It has the blocks that ``routing`` omits.
    """
    rank = call.rank
    sends = _split_by_rank(flat, routing.reads)
    sources = routing.sources
    own_flat = sends.pop(rank, None)
    if own_flat is not None and sources.keys() == {rank} and _are_contiguous(sources[rank]):
        # This rank holds its whole range, in order, so the flat vector is the range.
        call.exchange(sends.items(), ())
        return own_flat
    if vector is None:
        vector = host_vector(routing.size, flat.dtype)
    # Contiguous blocks are received straight into the range, and others into a buffer.
    others = {source: blocks for source, blocks in sources.items() if source != rank}
    direct = {k: _view_contiguous(vector, x) for k, x in others.items() if _are_contiguous(x)}
    scattered = {source: blocks for source, blocks in others.items() if source not in direct}
    packed = _split_by_rank(host_vector(size_of(scattered), flat.dtype), scattered)
    call.exchange(sends.items(), (direct | packed).items())
    if own_flat is not None:
        packed[rank] = own_flat
    for source, part in packed.items():
        copy_all((in_range, x) for x, in_range in _pair_with_range(sources[source], vector, part))
    return vector


def spread(call: Call, routing: Routing, vector: Tensor) -> Tensor:
    """Sends this rank's range to its holders, and returns the flat vector of ``routing.writes``.

    A *parcel* of blocks crosses to another machine once. Its receiver there passes it on to the
    other holders, its *group*, in a second exchange.
    """
    rank = call.rank
    sends = _pack_parcels([x for x in routing.outbound if x.receiver != rank], vector)
    own = routing.writes.get(rank, ())
    if routing.writes.keys() == {rank} and _are_contiguous(own):
        # This rank holds only blocks of its own range, in order, so a view needs no copy.
        call.exchange(sends, ())
        return _view_contiguous(vector, own)
    flat = host_vector(size_of(routing.writes), vector.dtype)
    parts = flat.split_with_sizes([_count_elements(x.blocks) for x in routing.inbound])
    from_owners = []
    from_group = []
    to_group: list[tuple[int, Tensor]] = []
    for parcel, part in zip(routing.inbound, parts, strict=True):
        if parcel.owner == rank:
            copy_all(_pair_with_range(own, vector, part))
        elif parcel.receiver == rank:
            from_owners.append((parcel.owner, part))
            to_group += [(other, part) for other in parcel.group if other != rank]
        else:
            from_group.append((parcel.receiver, part))
    call.exchange(sends, from_owners)
    call.exchange(to_group, from_group)
    return flat


def _pack_parcels(parcels: Sequence[Parcel], vector: Tensor) -> list[tuple[int, Tensor]]:
    """Returns the receiver and the values of each parcel of a range. Replicas share one copy."""
    copies: dict[object, Tensor] = {}

    def values_of(blocks: Sequence[Block]) -> Tensor:
        if _are_contiguous(blocks):
            return _view_contiguous(vector, blocks)
        key = tuple((x.offset, x.shape) for x in blocks)
        if key not in copies:
            copies[key] = host_vector(_count_elements(blocks), vector.dtype)
            copy_all(_pair_with_range(blocks, vector, copies[key]))
        return copies[key]

    return [(x.receiver, values_of(x.blocks)) for x in parcels]


def _pair_with_range(blocks: Sequence[Block], vector: Tensor, flat: Tensor) -> _Pairs:
    """Returns each block as a view of a flat vector, and as a view of its owner's range."""
    return [*zip(_split_into_blocks(flat, blocks), (x.within(vector) for x in blocks), strict=True)]


def _count_elements(blocks: Sequence[Block]) -> int:
    return sum(x.num_elements for x in blocks)


def _split_by_rank(flat: Tensor, blocks: Blocks) -> dict[int, Tensor]:
    sizes = [_count_elements(each) for each in blocks.values()]
    return dict(zip(blocks, torch.split_with_sizes(flat, sizes), strict=True))


def _split_into_blocks(flat: Tensor, blocks: Sequence[Block]) -> list[Tensor]:
    views = []
    offset = flat.storage_offset()
    for block in blocks:
        views.append(flat.as_strided(block.shape, dense_strides(block.shape), offset))
        offset += block.num_elements
    return views


def _are_contiguous(blocks: Sequence[Block]) -> bool:
    """Whether blocks are consecutive and dense in their range, so that they need no copy."""
    offset = blocks[0].offset
    for block in blocks:
        last_element_offset = sum(
            (length - 1) * stride for length, stride in zip(block.shape, block.strides, strict=True)
        )
        if block.offset != offset or last_element_offset + 1 != block.num_elements:
            return False
        offset += block.num_elements
    return True


def _view_contiguous(vector: Tensor, blocks: Sequence[Block]) -> Tensor:
    return vector.narrow(0, blocks[0].offset, _count_elements(blocks))
