"""Overlaps fragment transfers between a CUDA device and the host with training.

Only the training stream touches parameters. It copies them to or from one flat vector on the
device. The side stream transfers only that vector, so it cannot race an optimizer step. This module
has not been run on a GPU.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor


class SideStream:
    """Transfers to and from ``device``, in the order of the calls; no call waits for one."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]

    def to_host(self, flat: Tensor, out: Tensor) -> Callable[[], None]:
        """Starts copying ``flat`` into pinned ``out``, both fp32 [n]. Do not modify ``flat``.

        Returns:
            A function that any thread can call to wait until ``out`` is complete.
        """
        self._stream.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(self._stream):
            out.copy_(flat, non_blocking=True)
        flat.record_stream(self._stream)  # Keeps the allocator from reusing it mid-transfer.
        # A blocking event makes the waiting thread sleep instead of spin.
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        done.record(self._stream)
        return done.synchronize

    def to_device(self, vector: Tensor) -> Tensor:
        """Copies fp32 [n] to the device. Later work on the current stream waits for the copy."""
        training = torch.cuda.current_stream(self.device)
        with torch.cuda.stream(self._stream):
            # torch reuses pinned memory, but not before its transfer is over.
            flat = vector.pin_memory().to(self.device, non_blocking=True)
        training.wait_stream(self._stream)
        flat.record_stream(training)
        return flat
