"""``Placement``: where a rank's parameter is in the whole model, and in the rank's memory."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from torch import Tensor, nn

from decoupled_diloco.layout.parts import impossible
from learner_client.model.boxes import AnyBox, Box, whole_box
from learner_client.model.tensors import local_tensor

SHARDS: Final = ("Shard", "_StridedShard")


class FlatRange(NamedTuple):
    """Some elements of a rank's parameter, counted row by row, that lie in a flat tensor.

    Attributes:
        tensor: the contiguous tensor, such as a partition of ZeRO. Its ``data`` may be replaced.
        start: the parameter's first element that lies there.
        stop: the end of the range, which may be empty. Elements past the parameter are padding.
        at: the position of element ``start`` in ``tensor``.
    """

    tensor: Tensor
    start: int
    stop: int
    at: int = 0


@dataclass(frozen=True)
class Placement:
    """Describes one parameter of a rank. All placements with one name form one tensor.

    Outer gradients are read from the master weights, if there are any. Updates are written into
    them, and into the weights of every rank. The optimizer's state for the parameter belongs to the
    tensor with its master weights, or else its weights, and is cut in the same way.

    Attributes:
        name: the tensor's name in the whole model.
        shape: its whole shape.
        blocks: the boxes of it that this rank's parameter consists of, each with a start and a stop
            for every dimension. Several are concatenated along the dimension in which they differ.
            The default is the whole tensor.
        weights: the memory of the weights, if that is not the parameter itself.
        master: the memory of this rank's master weights. A range must be within the range of
            ``weights``, and is empty if other ranks have all master weights of this parameter.
        aliases: the tensor's other names in the whole model, if no rank has it under those.
    """

    name: str
    shape: Sequence[int]
    blocks: Sequence[AnyBox] | None = None
    weights: Tensor | FlatRange | None = None
    master: Tensor | FlatRange | None = None
    aliases: Sequence[str] = ()


PlacementProvider = Callable[[str, nn.Parameter], Placement | None]
"""Describes a parameter, given with its name on this rank; None leaves it to `default_placement`.

It is asked once for each name. An object may have two further methods, which run on every rank.
``settle()`` runs in every call of the island, before any weights are read or written.
``before_write(parameters)`` runs before an update is written into these parameters.
"""


def default_placement(name: str, tensor: Tensor) -> Placement:
    """Describes a DTensor by its mesh, and any other tensor as a whole replica, as under DDP.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if the rank's elements are partial sums, or are no box.
    """
    is_spread = hasattr(tensor, "device_mesh")  # DTensor is slow to import.
    box = _box_on_mesh(name, tensor) if is_spread else whole_box(tensor.shape)
    return Placement(name, tuple(tensor.shape), [box])


def _box_on_mesh(name: str, tensor: Any) -> Box:  # noqa: ANN401 - a DTensor
    mesh = tensor.device_mesh
    box = list(whole_box(tensor.shape))
    coordinate = mesh.get_coordinate()
    num_cuts = [1] * tensor.ndim
    if coordinate is None:
        return ((0, 0),) * len(box)
    left = {i: x for i, x in enumerate(tensor.placements) if not x.is_replicate()}
    while cuts := [i for i, x in left.items() if _is_next(x, num_cuts)]:
        dim = left.pop(cuts[0]).dim
        count = mesh.size(cuts[0])
        start, stop = box[dim]
        size = -(-(stop - start) // count)  # as torch.chunk, which may leave the last ones empty
        at = start + size * coordinate[cuts[0]]
        box[dim], num_cuts[dim] = (min(at, stop), min(at + size, stop)), num_cuts[dim] * count
    if left or [stop - start for start, stop in box] != list(local_tensor(tensor).shape):
        raise impossible(
            f"parameter {name!r} is placed as {tensor.placements}; an island takes Shard and "
            "Replicate only, also where FSDP2 shards a dimension again",
            name,
        )
    return tuple(box)


def _is_next(placement: Any, num_cuts: list[int]) -> bool:  # noqa: ANN401 - of a DTensor
    """Whether a placement cuts its dimension next.

    FSDP2 over tensor or expert parallelism comes first in the mesh but cuts last. Its
    ``split_factor`` is the number of pieces that the dimension has by then.
    """
    if type(placement).__name__ not in SHARDS:
        return False
    num_before = num_cuts[placement.dim]
    return bool(getattr(placement, "split_factor", num_before) == num_before)
