"""Reads and writes tensor subclasses that encode their values, such as torchao's low-bit state.

Such a tensor has no memory of its own and implements few operators. Only ``copy_`` to and from a
plain tensor is used here. State is sent and saved as plain values, which any number of ranks can
load. Loading encodes the values again, so it rounds them as each optimizer step does.
"""

import torch
from torch import Tensor

from learner_client.model.buffer_pool import host_tensor_like
from learner_client.model.tensors import local_tensor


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
    """Like `plain_copy` to the CPU, for a copy that no script gets; see `host_tensor_like`."""
    local = local_tensor(tensor)
    values = host_tensor_like(local)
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
