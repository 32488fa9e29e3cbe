"""Small helpers for the tensors of a user's model."""

from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import torch

from decoupled_diloco.kernels import Floats

_SAMPLES_PER_DIMENSION: Final = 16
NUM_SPREAD: Final = 64
_PLAIN: Final = (torch.Tensor, torch.nn.Parameter)


def local_tensor(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the same memory outside autograd; of a DTensor, this rank's shard."""
    if type(tensor) in _PLAIN:
        return tensor.detach()
    # DTensor is slow to import, and its to_local() is slow to call in every step.
    local: torch.Tensor | None = getattr(tensor, "_local_tensor", None)
    if local is None:
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.detach()


def leaves_of(value: object) -> Iterator[Any]:
    """Yields the values in nested lists, tuples and dictionaries."""
    if isinstance(value, list | tuple | dict):
        for each in value.values() if isinstance(value, dict) else value:
            yield from leaves_of(each)
    else:
        yield value


def bytes_of(tensor: torch.Tensor) -> memoryview:
    """Returns the memory of a contiguous CPU vector as bytes, without a copy."""
    # Vectors of no or one element may carry any stride, which view() would refuse.
    return tensor.detach().as_strided(tensor.shape, (1,)).view(torch.uint8).numpy().data


def floats_of(vector: torch.Tensor) -> Floats:
    """Returns a contiguous fp32 [n] on the CPU as an array with the same memory."""
    return np.frombuffer(bytes_of(vector), dtype=np.float32)


def sample_of(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a view of evenly spaced elements, fewer than 32 along each dimension."""
    steps = (max(1, size // _SAMPLES_PER_DIMENSION) for size in tensor.shape)
    return tensor[tuple(slice(None, None, step) for step in steps)]


def spread_elements(tensor: torch.Tensor, count: int = NUM_SPREAD) -> torch.Tensor:
    """Returns about ``count`` evenly spaced elements of this rank's part, without copying it."""
    local = local_tensor(tensor)
    stride = local.numel() // count | 1
    if local.is_contiguous():
        return local.view(-1)[::stride]
    return local.take(torch.arange(0, local.numel(), stride, device=local.device))
