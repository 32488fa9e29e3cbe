"""Copies many tensors with few calls."""

import ctypes
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final

import torch
from torch import nn

from decoupled_diloco import kernels
from learner_client.model.buffer_pool import host_vector
from learner_client.model.devices import copy_each, cut_like, shortcut

_ANY_BYTES: Final = ctypes.c_uint8 * (1 << 48)
"""Longer than any tensor. ctypes would otherwise create a type for each length."""
_MIN_STREAMED: Final = 1 << 18
"""A copy of at least this many elements is faster if it bypasses the cache."""
_MAX_JOINED: Final = 1 << 18
"""Elements up to which a temporary vector on the host costs less than a view for each tensor."""

_KIND: Final = attrgetter("dtype", "is_cpu")
_PLAIN_CLASSES: Final = frozenset({torch.Tensor, nn.Parameter})


def pack(tensors: Sequence[torch.Tensor], vector: torch.Tensor) -> None:
    """Copies tensors end to end into a vector."""
    if not _suit_one_call(tensors):
        copy_all(zip(cut_like(vector, tensors), tensors, strict=True))
    elif (
        tensors[0].is_cpu
        and vector.numel() <= _MAX_JOINED
        and (flatten := shortcut("torch._utils:_flatten_dense_tensors"))
    ):
        vector.copy_(flatten(tensors))
    else:
        copy_each(cut_like(vector, tensors), list(tensors))


def unpack(vector: torch.Tensor, tensors: Sequence[torch.Tensor]) -> None:
    """Undoes `pack`."""
    if _suit_one_call(tensors):
        copy_each(list(tensors), cut_like(vector, tensors))
    else:
        copy_all(zip(tensors, cut_like(vector, tensors), strict=True))


def cut_portions(tensors: Sequence[torch.Tensor], limit: int) -> list[Sequence[torch.Tensor]]:
    """Cuts tensors into consecutive portions of at most ``limit`` elements, between their rows.

    A row or a tensor subclass stays whole, whatever its size. If two tensors begin at the same
    address, all form one portion, because each must be read before the other is written.
    """
    if sum(map(torch.Tensor.numel, tensors)) <= limit or _share_memory(tensors):
        return [tensors]
    blocks: list[torch.Tensor] = []
    for tensor in tensors:
        if tensor.numel() > limit and _is_plain(tensor):
            num_rows = max(limit // tensor[0].numel(), 1)
            blocks += torch.split(tensor, num_rows)
        else:
            blocks.append(tensor)
    portions: list[Sequence[torch.Tensor]] = []
    start = size = 0
    for index, block in enumerate(blocks):
        if size and size + block.numel() > limit:
            portions.append(blocks[start:index])
            start = index
            size = 0
        size += block.numel()
    return [*portions, blocks[start:]]


def carried_over(now: torch.Tensor, pushed: torch.Tensor, published: torch.Tensor) -> torch.Tensor:
    """Turns ``now`` into ``(now - pushed) + published`` and returns it. All are fp32.

    In this order, a weight that no step has moved gets exactly its published value. One addition of
    ``published - pushed`` would leave rounding errors, which a frozen layer would push as work.
    """
    return now.sub_(pushed).add_(published)


def carry_over(
    tensors: Sequence[torch.Tensor],
    pushed: Sequence[torch.Tensor],
    published: Sequence[torch.Tensor],
) -> None:
    """Sets tensors of any dtype to their `carried_over` values, in place where that is exact.

    ``pushed`` and ``published`` have the same shapes, in fp32 on the host.
    """
    # Parameters that are tied through their memory would get the update twice.
    are_separate = not _share_memory(tensors)
    results = []
    streamed = []
    for operands in zip(tensors, pushed, published, strict=True):
        tensor, before, new = operands
        if not (are_separate and _is_plain_fp32(tensor)):
            now = host_vector(tensor.numel()).view(tensor.shape)
            now.copy_(tensor)
            results.append((tensor, carried_over(now, before, new)))
        elif all(map(_is_streamed, operands)):
            streamed.append((_memory_of(tensor), _memory_of(before), _memory_of(new)))
            torch.autograd.graph.increment_version(tensor)
        else:
            carried_over(tensor, before, new)
    if streamed:
        kernels.carry_over(streamed)
    copy_all(results)


def _suit_one_call(tensors: Sequence[torch.Tensor]) -> bool:
    """Whether tensors are plain, small and alike, so that `copy_all` need not group them."""
    return (
        _PLAIN_CLASSES.issuperset(map(type, tensors))
        and len(set(map(_KIND, tensors))) == 1
        and not (tensors[0].is_cpu and max(map(torch.Tensor.numel, tensors)) >= _MIN_STREAMED)
    )


def copy_all(pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
    """Copies (target, source) pairs, with one call per pair of dtypes, which CUDA can fuse."""
    alike: dict[object, tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
    streamed = []
    for target, source in pairs:
        if _is_streamed(target) and _is_streamed(source):
            streamed.append((target, source))
            torch.autograd.graph.increment_version(target)
            continue
        targets, sources = alike.setdefault((target.dtype, source.dtype), ([], []))
        targets.append(target)
        sources.append(source)
    if streamed:
        kernels.stream([(_memory_of(target), _memory_of(source)) for target, source in streamed])
    for targets, sources in alike.values():
        copy_each(targets, sources)


def _share_memory(tensors: Sequence[torch.Tensor]) -> bool:
    starts = [x.data_ptr() for x in tensors if _is_plain(x) and x.numel()]
    return len(set(starts)) < len(starts)


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor) in _PLAIN_CLASSES


def _is_plain_fp32(tensor: torch.Tensor) -> bool:
    return _is_plain(tensor) and tensor.is_cpu and tensor.dtype is torch.float32


def _is_streamed(tensor: torch.Tensor) -> bool:
    """Whether the kernels can work on a tensor, and are faster at it than torch."""
    return (
        _is_plain_fp32(tensor)
        and tensor.numel() >= _MIN_STREAMED
        and tensor.is_contiguous()
        and tensor.data_ptr() % 4 == 0
        and torch.get_num_threads() == 1  # torch spreads a copy over its threads
    )


def _memory_of(tensor: torch.Tensor) -> memoryview:
    """Borrows a streamed tensor's memory. ``numpy()`` would forbid resizing its storage forever."""
    return memoryview(_ANY_BYTES.from_address(tensor.data_ptr()))[: tensor.nbytes]
