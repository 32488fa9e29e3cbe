"""Overlaps the transfers between one accelerator and the host with training, in bounded memory.

Only the training stream touches parameters. It copies them to or from a flat vector on the device.
The side streams transfer only that vector, so they cannot race an optimizer step. A fragment that
is too large for one vector travels in *portions*, which take turns in the same memory.

All flat vectors are allocated at the size of the longest. PyTorch keeps a freed block for reuse,
and cannot grow it, so each greater size would reserve further memory on the device.

On the host, the vector is split across pinned buffers. PyTorch rounds each pinned allocation up to
a power of two and never frees it, so a whole fragment could pin twice its size. The buffers' size
is a power of two already, and they serve fragments of any size.

A step boundary writes its updates before it makes its copies. Both directions therefore share their
memory: the copies take over the flat vectors and the buffers of the updates.
"""

import bisect
import contextlib
import weakref
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.layout.in_flight import (
    MAX_FLAT_ELEMENTS,
    MAX_ON_DEVICE,
    MAX_STAGED,
    PINNED_BUFFER_ELEMENTS,
)
from learner_client.model.copying import carried_over, cut_portions, pack, unpack
from learner_client.model.devices import StreamEvent, pinned_vector, using


class HostCopy(NamedTuple):
    """A vector in pinned buffers, which are complete once the event ``arrival`` has passed."""

    buffers: Sequence[Tensor]
    arrival: StreamEvent

    def read_into(self, parts: Sequence[Tensor]) -> None:
        """Waits, then copies the vector into consecutive parts. For background threads."""
        self.arrival.sleep()
        _copy_parts(parts, self.buffers)


class _Loan(NamedTuple):
    """A flat vector that the stream ``owner`` has allocated, and another uses until ``end``.

    ``record_stream`` would keep such memory until the device has reached that point, so a host that
    runs ahead would allocate ever more. Here the owner waits for ``end``, and reuses the memory.
    """

    flat: Tensor
    owner: torch.Stream
    end: StreamEvent


class SideStream:
    """Transfers tensors to and from ``device`` in fp32, with one stream for each direction."""

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._outward = torch.Stream(device)
        self._inward = torch.Stream(device)
        self._loans: deque[_Loan] = deque()
        self._uploaded: list[Tensor] = []
        """The buffers of this boundary's last update, which its copies may overwrite."""
        self._uploads: deque[StreamEvent] = deque()
        self._first_upload: StreamEvent | None = None
        """The end of a boundary's first upload. Unlike later ones, it does not wait for a step."""
        self._boundary: StreamEvent | None = None
        self._num_copies = 0
        self._flat_elements = 0
        self._max_uploads = 1  # Before the first step, the host has no work to run ahead of.
        weakref.finalize(self, _release, self._loans).atexit = False

    def expect(self, size: int) -> None:
        """Notes that a vector of ``size`` elements is going to travel. Any thread may call it."""
        self._flat_elements = max(self._flat_elements, min(size, MAX_FLAT_ELEMENTS))

    def begin_boundary(self) -> None:
        """Waits until the device has finished the previous step boundary and its transfers."""
        if self._boundary is not None:
            self._boundary.wait()
        self._num_copies = 0
        self.release()

    def end_boundary(self) -> None:
        """Marks the point for which the next boundary waits."""
        StreamEvent(self._training).precede(self._outward)
        self._boundary = StreamEvent(self._outward)
        self._uploaded = []
        # A slower learner gets about as many updates in one step as it makes copies.
        self._max_uploads = max(self._num_copies, MAX_STAGED)

    def release(self) -> None:
        """Frees the memory of the last transfers, without waiting."""
        self._uploaded = []
        _release(self._loans)

    def to_host(self, tensors: Sequence[Tensor], size: int) -> HostCopy:
        """Starts copying tensors of ``size`` elements to the host, as they are now."""
        self._num_copies += 1
        buffers = self._take_buffers(size, self._uploaded)
        unfilled = deque(buffers)
        for portion in cut_portions(tensors, MAX_FLAT_ELEMENTS):
            arrival = self._download(portion, unfilled)
        return HostCopy(buffers, arrival)

    def wait_for_upload(self) -> None:
        """Waits until a running upload has freed its buffers. For background threads."""
        if self._first_upload is not None:
            self._first_upload.sleep()
        self._uploaded = []  # A long boundary would otherwise hold on to them.

    def pin(self, parts: Sequence[Tensor]) -> list[Tensor]:
        """Copies the consecutive parts of a vector into buffers. Any thread may call it."""
        buffers = self._take_buffers(sum(map(len, parts)), [])
        _copy_parts(buffers, parts)
        return buffers

    def to_device(
        self, buffers: Sequence[Tensor], tensors: Sequence[Tensor], pushed: Sequence[Tensor] = ()
    ) -> None:
        """Overwrites tensors with the result of `pin`, in the order of the current stream.

        With ``pushed``, another result of `pin`, they become ``(now - pushed) + published``.
        Buffers stay pinned until they are uploaded, so in a long series the host waits for room.
        The caller must not use them again.
        """
        while len(self._uploads) >= self._max_uploads:
            self._uploads.popleft().wait()
        sources = [deque(buffers), deque(pushed)] if pushed else [deque(buffers)]
        for portion in cut_portions(tensors, MAX_FLAT_ELEMENTS):
            upload = self._upload(portion, sources)
        self._uploads.append(upload)
        self._uploaded = [*buffers, *pushed]

    def _download(self, portion: Sequence[Tensor], unfilled: deque[Tensor]) -> StreamEvent:
        """Copies a portion into the front of ``unfilled``, and returns the transfer's end."""
        (flat,) = self._allocate(1, portion)
        training = self._training
        StreamEvent(self._inward).precede(training)
        pack(portion, flat)
        StreamEvent(training).precede(self._outward)
        with using(self._outward):
            _copy_parts(_take_front(unfilled, len(flat)), [flat])
        arrival = StreamEvent(self._outward)
        self._loans.append(_Loan(flat, self._inward, arrival))
        return arrival

    def _upload(self, portion: Sequence[Tensor], sources: list[deque[Tensor]]) -> StreamEvent:
        """Writes a portion, and returns the transfer's end.

        ``sources`` holds the rest of the update, and then the rest of the pushed copy, if any.
        """
        keeps_steps = len(sources) > 1
        is_first = not self._loans
        _end_loans(self._loans, keep=1)  # One portion is written while the next arrives.
        flats = self._allocate(3 if keeps_steps else 1, portion)
        with using(self._inward):
            for flat, rest in zip(flats, sources, strict=False):
                _copy_parts([flat], _take_front(rest, len(flat)))
        upload = StreamEvent(self._inward)
        if is_first:
            self._first_upload = upload
        training = self._training
        upload.precede(training)
        values = flats[0]
        if keeps_steps:
            published, before, now = flats
            pack(portion, now)
            values = carried_over(now, before, published)
        unpack(values, portion)
        end = StreamEvent(training)
        self._loans.extend(_Loan(flat, self._inward, end) for flat in flats)
        return upload

    def _allocate(self, count: int, portion: Sequence[Tensor]) -> list[Tensor]:
        """Returns flat vectors for the inward stream, reusing the memory of the oldest loans.

        One stream allocates them all, because PyTorch reuses memory only on the same stream.
        """
        _end_loans(self._loans, keep=MAX_ON_DEVICE - count)
        size = sum(map(Tensor.numel, portion))
        self.expect(size)
        # A single oversized fragment must not make the vectors of all the others as large.
        room = self._flat_elements if size < self._flat_elements < 2 * size else size
        with using(self._inward):
            return [
                torch.empty(room, dtype=torch.float32, device=self.device)[:size]
                for _ in range(count)
            ]

    @property
    def _training(self) -> torch.Stream:
        return torch.accelerator.current_stream(self.device)

    def _take_buffers(self, size: int, reusable: list[Tensor]) -> list[Tensor]:
        """Returns buffers for a vector. It first removes any that fit from ``reusable``."""
        reusable.sort(key=len)
        buffers = []
        for start in range(0, size, PINNED_BUFFER_ELEMENTS):
            length = min(PINNED_BUFFER_ELEMENTS, size - start)
            fitting = bisect.bisect_left(reusable, length, key=len)
            if fitting < len(reusable):
                buffers.append(reusable.pop(fitting)[:length])
            else:
                buffers.append(pinned_vector(length, torch.float32, self.device))
        return buffers


def _end_loans(loans: deque[_Loan], *, keep: int) -> None:
    while len(loans) > keep:
        loan = loans.popleft()
        loan.end.precede(loan.owner)


def _release(loans: deque[_Loan]) -> None:
    with contextlib.suppress(RuntimeError):  # A failed device must not hide the loop's own error.
        _end_loans(loans, keep=0)


def _copy_parts(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copies between two ways of cutting one vector, without waiting for a device."""
    rest = deque(sources)
    for target in targets:
        at = 0
        for source in _take_front(rest, len(target)):
            target[at : at + len(source)].copy_(source, non_blocking=True)
            at += len(source)


def _take_front(parts: deque[Tensor], size: int) -> list[Tensor]:
    """Removes the first ``size`` elements from the consecutive parts of a vector."""
    front = []
    while size:
        part = parts.popleft()
        if len(part) > size:
            parts.appendleft(part[size:])
            part = part[:size]
        front.append(part)
        size -= len(part)
    return front
