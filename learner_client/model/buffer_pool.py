"""Reused host buffers for copies of fragments."""

import multiprocessing
import multiprocessing.util
from typing import Final

import numpy as np
import torch

from decoupled_diloco import memory
from decoupled_diloco.errors import conflict

_WORKER_MODULES: Final = ("torch.utils.data._utils.worker", "torchdata.stateful_dataloader.worker")


class _Process:
    """Frees the learner's buffers in the forked workers of a ``DataLoader``, and counts that.

    A fork keeps every page that its parent overwrites later, which soon amounts to a stale copy of
    the model. ``MADV_DONTFORK`` would remove the buffers from every fork, even one that saves
    ``learner.state_dict()``. So only a loader's worker frees them, and only the buffers that the
    script cannot refer to.
    """

    may_discard = True
    num_discards = 0

    def after_fork(self) -> None:
        # If a library renames one of these, its workers merely keep the memory.
        target = getattr(multiprocessing.current_process(), "_target", None)
        if self.may_discard and getattr(target, "__module__", None) in _WORKER_MODULES:
            self.num_discards += 1
            memory.discard_private()


_PROCESS: Final = _Process()
multiprocessing.util.register_after_fork(_PROCESS, _Process.after_fork)


def keep_buffers_in_workers() -> None:
    """Declares that the script's own code is given buffers, which a worker may then read."""
    _PROCESS.may_discard = False


class BufferGuard:
    """Keeps a worker from reading the buffers of a learner that it has inherited."""

    def __init__(self) -> None:
        self._num_discards = _PROCESS.num_discards

    def check(self) -> None:
        """Raises ``UsageError`` if the buffers have been discarded since this guard was made."""
        if self._num_discards != _PROCESS.num_discards:
            raise conflict(
                "a DataLoader's worker does not have the learner's copies of the model; call the "
                "learner from the training loop, and not from a dataset or collate_fn"
            )


def host_vector(num_elements: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns an uninitialized vector on the CPU, whatever the default device is.

    It is private, so a script must never get it; see `_Process`.
    """
    if not num_elements:
        return torch.empty(0, dtype=dtype, device="cpu")
    array = memory.empty(num_elements * dtype.itemsize, np.uint8, is_private=True)
    return torch.from_numpy(array).view(dtype)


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
