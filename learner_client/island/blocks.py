"""Computes which rank holds which elements of a fragment.

Each rank holds a *box* (an index range per dimension) of each tensor. A fragment's piece is also a
box. Their intersection is a *block*. This covers uneven and empty shards, replicas and meshes of
any shape without special cases.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import prod

import torch
from torch.distributed.tensor import DTensor, Replicate, Shard

from decoupled_diloco.layout.parts import Fragment, Piece, Role, impossible
from learner_client.checkpoint.rank_files import index_within

Box = Sequence[Sequence[int]]
"""Start and stop in each dimension of the whole tensor."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Block:
    """The non-empty part of one piece that one rank holds.

    Attributes:
        piece: the piece.
        offset: the piece's offset in the fragment's vector, in elements.
        in_piece: the block's index into the piece.
        in_local: the block's index into the rank's local tensor.
        is_replica: True if a lower rank holds the same block. A replica is written but never read.
    """

    piece: Piece
    offset: int
    in_piece: tuple[slice, ...]
    in_local: tuple[slice, ...]
    is_replica: bool

    @property
    def num_elements(self) -> int:
        """Number of elements of the block."""
        return int(prod(x.stop - x.start for x in self.in_piece))

    def within(self, vector: torch.Tensor) -> torch.Tensor:
        """Returns the block as a view of the fragment's vector."""
        piece = vector.narrow(0, self.offset, self.piece.num_elements).view(self.piece.shape)
        return piece[self.in_piece]


def box_of(name: str, tensor: torch.Tensor) -> Box:
    """Returns the box that this rank holds: the whole tensor, unless it is a DTensor.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` for other placements than ``Shard`` and ``Replicate``.
    """
    if not isinstance(tensor, DTensor):
        return [[0, size] for size in tensor.shape]
    if any(type(x) not in (Shard, Replicate) for x in tensor.placements):
        raise impossible(
            f"parameter {name!r} is placed as {tensor.placements}; an island takes Shard and "
            "Replicate only: let FSDP2 shard another dimension than tensor parallelism does",
            name,
        )
    # torch.distributed.checkpoint uses the same method to locate a shard.
    [chunk] = tensor.__create_chunk_list__()  # type: ignore[no-untyped-call]
    return [[at, at + size] for at, size in zip(chunk.offsets, chunk.sizes, strict=True)]


def fragment_of_tensor(name: str, shape: Sequence[int], index: int = 0) -> Fragment:
    """Returns a fragment that holds one whole tensor, for transfers outside the layout."""
    piece = Piece(tensor=name, dim=0, start=0, stop=shape[0] if shape else 1, shape=tuple(shape))
    return Fragment(index=index, role=Role.BODY, pieces=(piece,))


def blocks_of(fragment: Fragment, boxes: Sequence[Mapping[str, Box]]) -> list[list[Block]]:
    """Returns a fragment's blocks by rank. ``boxes`` holds each rank's boxes by tensor name."""
    blocks: list[list[Block]] = [[] for _ in boxes]
    for piece, offset in zip(fragment.pieces, fragment.offsets, strict=True):
        cut = [
            (piece.start, piece.stop) if dim == piece.dim else (0, size)
            for dim, size in enumerate(piece.shape)
        ]
        seen = set()
        for own, held in zip(blocks, boxes, strict=True):
            box = held[piece.tensor]
            both = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(cut, box, strict=True))
            if all(start < stop for start, stop in both):
                block = Block(
                    piece=piece,
                    offset=offset,
                    in_piece=index_within(both, cut),
                    in_local=index_within(both, box),
                    is_replica=both in seen,
                )
                own.append(block)
                seen.add(both)
    num_read = sum(x.num_elements for own in blocks for x in own if not x.is_replica)
    assert num_read == fragment.num_elements, "shards hold every element once"
    return blocks
