"""Fragments between a CUDA device and the host, beside the training. Not yet run on a GPU.

Only the training's own stream touches parameters: it copies them to or from one flat vector on the
device. That vector alone crosses the bus, on the side stream, so no optimizer step can race it.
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
        """Sends ``flat``, which nobody changes any more, into pinned ``out``; both fp32 [n].

        Returns:
            What any thread calls to wait until ``out`` is complete.
        """
        self._stream.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(self._stream):
            out.copy_(flat, non_blocking=True)
        flat.record_stream(self._stream)  # or its memory is handed out again under the transfer
        # Blocking: who waits sleeps, and does not spin.
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        done.record(self._stream)
        return done.synchronize

    def to_device(self, vector: Tensor) -> Tensor:
        """A copy of fp32 [n], complete for all that the current stream does from now on."""
        training = torch.cuda.current_stream(self.device)
        with torch.cuda.stream(self._stream):
            # torch reuses pinned memory, but not before its transfer is over.
            flat = vector.pin_memory().to(self.device, non_blocking=True)
        training.wait_stream(self._stream)
        flat.record_stream(training)
        return flat
