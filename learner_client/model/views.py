"""Cuts a parameter that has a `Placement` into *views*, each of which is one box of its tensor.

A view stands in for a parameter everywhere else, so flat ranges and fused matrices are no special
case there. It is named ``NAME@view-K``, after its tensor in the whole model.
"""

import re
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import prod
from typing import Final

from torch import Tensor, nn

from decoupled_diloco.layout.parts import impossible
from learner_client.model.boxes import Box, boxes_between, index_within, intersection, whole_box
from learner_client.model.placement import FlatRange, Placement, default_placement
from learner_client.model.tensors import local_tensor

VIEW_MARK: Final = "@view-"
_ENDING: Final = re.compile(rf"{VIEW_MARK}\d+")

Cut = Callable[[Tensor], Tensor]
"""Returns a view's elements of a tensor, or of any other of that shape."""


class View(nn.Parameter):
    """One box of a whole tensor, in the memory of this rank's weights.

    Attributes:
        whole_shape: the shape of the whole tensor.
        box: its bounds there.
        stepped: the tensor that an optimizer steps for it. None if another rank has its master
            weights, in which case it receives updates and is never read.
        has_master: whether ``stepped`` holds master weights.
        cut: applies to ``stepped``, and to its optimizer state.
        weights: returns the view anew, for when the memory has moved.
    """

    whole_shape: tuple[int, ...]
    box: Box
    stepped: Tensor | None
    has_master: bool
    cut: Cut
    weights: Callable[[], Tensor]


def whole_name(name: str) -> str:
    """Returns the name of a view's tensor, and any other name unchanged."""
    return _ENDING.sub("", name) if VIEW_MARK in name else name


def whole_shape(tensor: Tensor) -> tuple[int, ...]:
    """Returns the shape of the tensor that this is, or is a view or shard of."""
    return tensor.whole_shape if isinstance(tensor, View) else tuple(tensor.shape)


def box_of(name: str, tensor: Tensor) -> Box:
    """Returns the box of it that this rank holds. Raises as `default_placement`."""
    if isinstance(tensor, View):
        return tensor.box
    return blocks_of(default_placement(name, tensor))[0]


def is_source(tensor: Tensor) -> bool:
    """Whether a parameter or a view may be read, and is not just a copy of other ranks' weights."""
    return not isinstance(tensor, View) or tensor.stepped is not None


def blocks_of(placement: Placement) -> list[Box]:
    """Returns a placement's blocks, with the default filled in."""
    given = [whole_box(placement.shape)] if placement.blocks is None else placement.blocks
    return [tuple((int(start), int(stop)) for start, stop in block) for block in given]


def tensor_in(memory: Tensor | FlatRange) -> Tensor:
    """Returns the tensor that a placement's ``weights`` or ``master`` refers to."""
    return memory.tensor if isinstance(memory, FlatRange) else memory


def views_of(parameter: nn.Parameter, placement: Placement) -> list[View]:
    """Returns the views of all elements that this rank has of a parameter.

    Raises:
        UsageError: ``LAYOUT_IMPOSSIBLE`` if the placement contradicts itself or the memory.
    """
    blocks = blocks_of(placement)
    shape, local_boxes = _concatenate(placement, blocks)
    given = parameter if placement.weights is None else placement.weights
    weights = _range_of(placement.name, given, shape)
    has_master = placement.master is not None
    stepped = _range_of(placement.name, placement.master, shape) if has_master else weights  # type: ignore[arg-type]
    if stepped.start == stepped.stop:
        stepped = stepped._replace(start=weights.stop, stop=weights.stop)
    if not weights.start <= stepped.start <= stepped.stop <= weights.stop:
        raise impossible(
            f"the placement of {placement.name!r} has master weights for elements {stepped.start} "
            f"to {stepped.stop}, but weights only for {weights.start} to {weights.stop}",
            placement.name,
        )
    views = []
    for outer, is_stepped in _contiguous_boxes(shape, weights, stepped):
        for block, local_box in zip(blocks, local_boxes, strict=True):
            if (both := intersection(outer, local_box)) is None:
                continue
            read = partial(_cut_for(weights, shape, outer, both), weights.tensor)
            view = View(read(), requires_grad=parameter.requires_grad)
            corners = zip(index_within(both, local_box), block, strict=True)
            view.box = tuple((at + x.start, at + x.stop) for x, (at, _) in corners)
            view.whole_shape = tuple(placement.shape)
            view.weights = read
            view.stepped = stepped.tensor if is_stepped else None
            view.has_master = has_master
            view.cut = _cut_for(stepped, shape, outer, both)
            views.append(view)
    return views


def _concatenate(placement: Placement, blocks: Sequence[Box]) -> tuple[tuple[int, ...], list[Box]]:
    """Returns the shape of the rank's parameter, and the box of each block in it."""
    whole = tuple(placement.shape)
    if not blocks or not all(
        len(block) == len(whole)
        and all(0 <= a <= b <= size for (a, b), size in zip(block, whole, strict=True))
        for block in blocks
    ):
        raise impossible(
            f"the placement of {placement.name!r} has the blocks {blocks}; give at least one, with "
            f"a start and a stop within each dimension of {whole}",
            placement.name,
        )
    differing = [dim for dim, x in enumerate(zip(*blocks, strict=True)) if len(set(x)) > 1]
    if len(blocks) > 1 and len(differing) != 1:
        raise impossible(
            f"the blocks of {placement.name!r} must differ in exactly one dimension, along which "
            f"they are concatenated; they are {blocks}",
            placement.name,
        )
    local_boxes = []
    at = 0
    for block in blocks:
        local_box = [(0, stop - start) for start, stop in block]
        for dim in differing:
            length = local_box[dim][1]
            local_box[dim] = at, at + length
            at += length
        local_boxes.append(tuple(local_box))
    return tuple(stop for _, stop in local_boxes[-1]), local_boxes


def _range_of(name: str, memory: Tensor | FlatRange, shape: tuple[int, ...]) -> FlatRange:
    """Returns the range without its padding, and checks that its tensor holds it."""
    local = local_tensor(tensor_in(memory))
    size = prod(shape)
    if isinstance(memory, FlatRange):
        tensor, start, stop, at = memory
        start = min(start, size)
        stop = min(stop, size)
        fits = start == stop or (0 <= start < stop and 0 <= at <= local.numel() - (stop - start))
        memory = FlatRange(tensor, start, stop, at)
        wanted = f"{stop - start} elements from {at} on"
    else:
        fits = local.shape in (shape, (size,))
        memory = FlatRange(memory, 0, size)
        wanted = f"blocks of shape {shape}"
    if not fits or not (local.is_contiguous() or _is_whole(memory, shape)):
        raise impossible(
            f"the placement of {name!r} describes {wanted}, but its tensor has shape "
            f"{tuple(local.shape)} and strides {local.stride()}",
            name,
        )
    return memory


def _is_whole(memory: FlatRange, shape: tuple[int, ...]) -> bool:
    is_all = (memory.start, memory.stop, memory.at) == (0, prod(shape), 0)
    return is_all and local_tensor(memory.tensor).shape == shape


def _contiguous_boxes(
    shape: tuple[int, ...], weights: FlatRange, stepped: FlatRange
) -> Iterator[tuple[Box, bool]]:
    """Yields the boxes of the weights that are contiguous, and whether this rank steps each."""
    yield from ((x, True) for x in boxes_between(shape, stepped.start, stepped.stop))
    for start, stop in ((weights.start, stepped.start), (stepped.stop, weights.stop)):
        yield from ((x, False) for x in boxes_between(shape, start, stop))


def _cut_for(memory: FlatRange, shape: tuple[int, ...], outer: Box, box: Box) -> Cut:
    """Returns the cut for a box of the rank's parameter within the contiguous box ``outer``."""
    if _is_whole(memory, shape):
        index = index_within(box, whole_box(shape))
        return lambda tensor: local_tensor(tensor)[index]
    first = sum(start * prod(shape[dim + 1 :]) for dim, (start, _) in enumerate(outer))
    at = memory.at + first - memory.start
    sizes = [stop - start for start, stop in outer]
    size = prod(sizes)
    index = index_within(box, outer)
    return lambda tensor: local_tensor(tensor).view(-1)[at : at + size].view(sizes)[index]
