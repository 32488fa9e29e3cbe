"""Finds the part of a tensor that this rank holds."""

from __future__ import annotations

from typing import Final

import torch
from torch.distributed.tensor import DTensor, Placement

from decoupled_diloco.layout.parts import impossible

Box = tuple[tuple[int, int], ...]
"""Start and stop in each dimension of the whole tensor."""

_SHARDS: Final = ("Shard", "_StridedShard")


def whole_box(shape: tuple[int, ...]) -> Box:
    """Returns the box of a whole tensor."""
    return tuple((0, size) for size in shape)


def box_of(name: str, tensor: torch.Tensor) -> Box:
    """Returns the box that this rank holds: the whole tensor, unless it is a DTensor.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if the rank's elements are partial sums, or are no box.
    """
    if not isinstance(tensor, DTensor):
        return whole_box(tensor.shape)
    mesh, box = tensor.device_mesh, list(whole_box(tensor.shape))
    coordinate, num_cuts = mesh.get_coordinate(), [1] * tensor.ndim
    if coordinate is None:
        return ((0, 0),) * tensor.ndim
    left = {i: x for i, x in enumerate(tensor.placements) if not x.is_replicate()}
    while cuts := [i for i, x in left.items() if _is_next(x, num_cuts)]:
        dim, count = left.pop(cuts[0]).dim, mesh.size(cuts[0])  # type: ignore[attr-defined]
        start, stop = box[dim]
        size = -(-(stop - start) // count)  # as torch.chunk, which may leave the last ones empty
        at = start + size * coordinate[cuts[0]]
        box[dim], num_cuts[dim] = (min(at, stop), min(at + size, stop)), num_cuts[dim] * count
    if left or [stop - start for start, stop in box] != list(tensor._local_tensor.shape):
        raise impossible(
            f"parameter {name!r} is placed as {tensor.placements}; an island takes Shard and "
            "Replicate only, also where FSDP2 shards a dimension again",
            name,
        )
    return tuple(box)


def _is_next(placement: Placement, num_cuts: list[int]) -> bool:
    """Whether a placement cuts its dimension next.

    FSDP2 over tensor or expert parallelism comes first in the mesh but cuts last. Its
    ``split_factor`` is the number of pieces that the dimension has by then.
    """
    if type(placement).__name__ not in _SHARDS:
        return False
    num_before = num_cuts[placement.dim]  # type: ignore[attr-defined]
    return bool(getattr(placement, "split_factor", num_before) == num_before)
