"""Reused host buffers for copies of fragments."""

from __future__ import annotations

import numpy as np
import torch

from decoupled_diloco import memory


def host_vector(num_elements: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns an uninitialized vector on the CPU, whatever the default device is.

    It is private, so a script must never get it; see `learner_client.model.forked_workers`.
    """
    if not num_elements:
        return torch.empty(0, dtype=dtype, device="cpu")
    array = memory.empty(num_elements * dtype.itemsize, np.uint8, is_private=True)
    return torch.from_numpy(array).view(dtype)


def host_tensor_like(tensor: torch.Tensor) -> torch.Tensor:
    """Returns a private, contiguous CPU tensor for a rare copy, whose memory is not recycled."""
    num_bytes = tensor.numel() * tensor.dtype.itemsize
    if not num_bytes:
        return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    array = memory.zeros(num_bytes, np.uint8, is_private=True)
    return torch.from_numpy(array).view(tensor.dtype).view(tensor.shape)


class BufferPool:
    """A pool of fp32 buffers that hands out the smallest one that fits. Not thread-safe.

    Fragments differ in size, especially the embedding's, so sizing every buffer for the largest
    would waste memory.

    Args:
        most: maximum idle buffers to keep. The smallest are dropped first.
    """

    def __init__(self, most: int) -> None:
        self._most = most
        self._free: list[torch.Tensor] = []

    def __len__(self) -> int:
        return len(self._free)

    def take(self, num_elements: int) -> torch.Tensor:
        """Returns an uninitialized buffer of at least ``num_elements`` elements."""
        for index, buffer in enumerate(self._free):
            if buffer.numel() >= num_elements:
                return self._free.pop(index)
        return host_vector(num_elements)

    def give(self, buffer: torch.Tensor) -> None:
        """Returns a buffer to the pool."""
        self._free.append(buffer)
        self._free.sort(key=torch.Tensor.numel)
        if len(self._free) > self._most:
            self._free.pop(0)
