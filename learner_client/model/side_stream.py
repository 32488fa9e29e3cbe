"""Overlaps fragment transfers between a CUDA device and the host with training.

Only the training stream touches parameters. It copies them to or from one flat vector on the
device. The side streams transfer only that vector, so they cannot race an optimizer step.

On the host, the vector lies in pinned *slabs*. PyTorch rounds each pinned allocation up to a power
of two and never frees it, so a whole fragment could pin twice its size. Slabs are a power of two
themselves and serve fragments of any size. PyTorch reuses a dropped slab once its transfer is over.

This module has not been run on a GPU.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

SLAB_ELEMENTS: Final = 1 << 21
"""Elements of a full slab, 8 MiB in fp32."""

MAX_STAGED: Final = 4
"""Limit on staged updates. A join receives all fragments at once, and must not pin them all."""


def slabs_of(vector: Tensor) -> list[Tensor]:
    """Returns a vector as consecutive views of at most `SLAB_ELEMENTS`; none if it is empty."""
    return [vector[at : at + SLAB_ELEMENTS] for at in range(0, vector.numel(), SLAB_ELEMENTS)]


@dataclass(frozen=True, slots=True)
class HostCopy:
    """A vector that is on its way to the host.

    Attributes:
        slabs: its parts, cut as by `slabs_of`.
        wait: blocks until they are complete. Any thread may call it, any number of times.
    """

    slabs: Sequence[Tensor]
    wait: Callable[[], None] = lambda: None

    def read_into(self, out: Tensor) -> None:
        """Waits, then copies the vector into ``out``."""
        self.wait()
        _copy_slabs(slabs_of(out), self.slabs)


class SideStream:
    """Transfers fp32 vectors to and from ``device``, with one stream for each direction."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._outward = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._inward = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._lock = threading.Lock()
        self._staged: dict[int, tuple[Tensor, list[Tensor]]] = {}

    def pinned(self, num_elements: int) -> list[Tensor]:
        """Returns uninitialized pinned slabs for a vector."""
        starts = range(0, num_elements, SLAB_ELEMENTS)
        # A thread's current device is 0 at first, and pinning would create a context there.
        with torch.cuda.device(self.device):
            return [_pinned(min(SLAB_ELEMENTS, num_elements - at)) for at in starts]

    def to_host(self, flat: Tensor) -> HostCopy:
        """Starts copying ``flat`` to the host, without waiting. Do not modify ``flat``."""
        slabs = self.pinned(flat.numel())
        self._outward.wait_stream(torch.cuda.current_stream(self.device))
        with torch.cuda.stream(self._outward):
            _copy_slabs(slabs, slabs_of(flat), non_blocking=True)
        flat.record_stream(self._outward)  # Keeps the allocator from reusing it mid-transfer.
        # A blocking event makes the waiting thread sleep instead of spin.
        done = torch.cuda.Event(blocking=True)  # type: ignore[no-untyped-call]
        done.record(self._outward)
        return HostCopy(slabs, done.synchronize)

    def stage(self, fragment: int, vector: Tensor) -> None:
        """Copies an update into pinned slabs for `staged`, if there is room. For one thread."""
        with self._lock:
            self._staged.pop(fragment, None)
            if len(self._staged) >= MAX_STAGED:
                return
        slabs = self.pinned(vector.numel())
        _copy_slabs(slabs, slabs_of(vector))
        with self._lock:
            self._staged[fragment] = vector, slabs

    def staged(self, fragment: int, vector: Tensor) -> list[Tensor]:
        """Takes the pinned slabs of an update. If it was not staged, returns its own slabs."""
        with self._lock:
            if fragment in self._staged and self._staged[fragment][0] is vector:
                return self._staged.pop(fragment)[1]
        return slabs_of(vector)

    def to_device(self, slabs: Sequence[Tensor]) -> Tensor:
        """Joins slabs on the device. Later work on the current stream waits for the copy.

        The call does not wait for pinned slabs, which must not be modified afterwards. It waits
        until the driver has read any others.
        """
        training = torch.cuda.current_stream(self.device)
        with torch.cuda.stream(self._inward):
            size = sum(slab.numel() for slab in slabs)
            flat = torch.empty(size, dtype=torch.float32, device=self.device)
            _copy_slabs(slabs_of(flat), slabs, non_blocking=True)
        training.wait_stream(self._inward)
        flat.record_stream(training)
        return flat


def _pinned(num_elements: int) -> Tensor:
    return torch.empty(num_elements, dtype=torch.float32, device="cpu", pin_memory=True)


def _copy_slabs(
    targets: Sequence[Tensor], sources: Sequence[Tensor], *, non_blocking: bool = False
) -> None:
    for target, source in zip(targets, sources, strict=True):
        target.copy_(source, non_blocking=non_blocking)
