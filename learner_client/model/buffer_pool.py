"""Reused host buffers for copies of fragments."""

from __future__ import annotations

import numpy as np
import torch

from decoupled_diloco import memory


def host_vector(num_elements: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns an uninitialized vector on the CPU, whatever the default device is."""
    if not num_elements:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.from_numpy(memory.empty(num_elements * dtype.itemsize, np.uint8)).view(dtype)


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
