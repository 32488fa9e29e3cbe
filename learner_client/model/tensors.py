"""Reads and writes the tensors of a user's model, whatever their class.

A subclass may *encode* its values, as torchao's low-bit state does. Such a tensor has no memory of
its own and implements few operators. Only ``copy_`` to and from a plain tensor is used here. State
is sent and saved as plain values, which any number of ranks can load. Loading encodes the values
again, so it rounds them as each optimizer step does.
"""

from collections.abc import Iterator
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from decoupled_diloco import memory
from decoupled_diloco.kernels import Floats

_SAMPLES_PER_DIMENSION: Final = 16
NUM_SPREAD: Final = 64
_PLAIN: Final = (Tensor, torch.nn.Parameter)


def local_tensor(tensor: Tensor) -> Tensor:
    """Returns the same memory outside autograd; of a DTensor, this rank's shard."""
    if type(tensor) in _PLAIN:
        return tensor.detach()
    # DTensor is slow to import, and its to_local() is slow to call in every step.
    local: Tensor | None = getattr(tensor, "_local_tensor", None)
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


def bytes_of(tensor: Tensor) -> memoryview:
    """Returns the memory of a contiguous CPU vector as bytes, without a copy."""
    # Vectors of no or one element may carry any stride, which view() would refuse.
    return tensor.detach().as_strided(tensor.shape, (1,)).view(torch.uint8).numpy().data


def floats_of(vector: Tensor) -> Floats:
    """Returns a contiguous fp32 [n] on the CPU as an array with the same memory."""
    return np.frombuffer(bytes_of(vector), dtype=np.float32)


def sample_of(tensor: Tensor) -> Tensor:
    """Returns a view of evenly spaced elements, fewer than 32 along each dimension."""
    steps = (max(1, size // _SAMPLES_PER_DIMENSION) for size in tensor.shape)
    return tensor[tuple(slice(None, None, step) for step in steps)]


def spread_elements(tensor: Tensor, count: int = NUM_SPREAD) -> Tensor:
    """Returns about ``count`` evenly spaced elements of this rank's part, without copying it."""
    local = local_tensor(tensor)
    stride = local.numel() // count | 1
    if local.is_contiguous():
        return local.view(-1)[::stride]
    return local.take(torch.arange(0, local.numel(), stride, device=local.device))


def is_dense(tensor: Tensor) -> bool:
    """Whether a tensor has values, and stores each of them as an ordinary number."""
    is_unset = torch.nn.parameter.is_lazy(tensor) or tensor.is_meta
    return not is_unset and tensor.layout == torch.strided and not tensor.is_quantized


def is_encoded(tensor: Tensor) -> bool:
    """Whether a tensor, or this rank's shard of a DTensor, implements its own operators."""
    return type(local_tensor(tensor)).__torch_dispatch__ is not Tensor.__torch_dispatch__


def decoded(tensor: Tensor) -> Tensor:
    """Returns an encoded tensor's values in new memory on its device, and any other tensor as is.

    A DTensor keeps its sharding.
    """
    if not is_encoded(tensor):
        return tensor
    values = plain_copy(tensor, tensor.device)
    if not hasattr(tensor, "to_local"):
        return values
    from torch.distributed.tensor import DTensor  # noqa: PLC0415 - slow, and rarely needed

    assert isinstance(tensor, DTensor)
    return DTensor.from_local(
        values, tensor.device_mesh, tensor.placements, shape=tensor.shape, stride=tensor.stride()
    )


def plain_copy(tensor: Tensor, device: torch.device | str = "cpu") -> Tensor:
    """Copies any tensor into a contiguous ``torch.Tensor``; of a DTensor, this rank's shard."""
    local = local_tensor(tensor)
    values = torch.empty(local.shape, dtype=local.dtype, device=device)
    values.copy_(local)  # Its result may be of the subclass.
    return values


def private_copy(tensor: Tensor) -> Tensor:
    """Like `plain_copy` to the CPU, for a rare copy that no script gets; see `host_vector`.

    Its memory is not recycled.
    """
    local = local_tensor(tensor)
    if not local.numel():
        return plain_copy(local)
    array = memory.zeros(local.numel() * local.dtype.itemsize, np.uint8, is_private=True)
    values = torch.from_numpy(array).view(local.dtype).view(local.shape)
    values.copy_(local)
    return values


def write_values(target: Tensor, values: Tensor) -> None:
    """Overwrites any tensor in place; of a DTensor, this rank's shard.

    Args:
        target: a plain or encoded tensor.
        values: a scalar or a tensor of the same local shape, on any device.
    """
    local = local_tensor(target)
    values = decoded(local_tensor(values))
    if is_encoded(local):
        # An encoder neither broadcasts nor converts its input, nor moves it between devices.
        values = values.to(local.device, local.dtype).expand(local.shape).contiguous()
    local.copy_(values)
