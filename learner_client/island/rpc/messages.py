"""Sends bytes and tensors from one rank to another, from any thread."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterable, Sequence
from datetime import timedelta
from typing import Final, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decoupled_diloco.codecs import Payload
from learner_client.model.buffer_pool import host_vector
from learner_client.model.tensors import bytes_of

_UNUSED_TAG: Final = (1 << 31) - 1

Addressed = Iterable[tuple[int, Tensor]]
"""Pairs of the other end's rank and a tensor. Both ends list their tensors in the same order."""


class Sending(NamedTuple):
    """Bytes in flight. gloo reads the memory of ``keep`` until `wait` has returned."""

    works: Sequence[dist.Work]
    keep: object

    def wait(self) -> None:
        """Blocks until the other rank has received them."""
        for work in self.works:
            work.wait()


class Messenger:
    """One rank's end of a gloo group. Transfers with the same tag arrive in order.

    Every wait raises gloo's ``RuntimeError`` if the other rank has died or closed its end.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group

    def send(self, rank: int, tag: int, data: Sequence[Payload]) -> Sending:
        """Starts to send bytes. It does not block."""
        tensors = [_borrow_as_tensor(x) for x in data if len(x)]
        return Sending([self._group.send([x], rank, tag) for x in tensors], keep=(data, tensors))

    def receive(self, rank: int, tag: int, sizes: Sequence[int]) -> list[Payload]:
        """Blocks until the bytes of a `send` are there."""
        return [bytes_of(self._fill(host_vector(x, torch.uint8), rank, tag)) for x in sizes]

    def exchange(self, tag: int, sends: Addressed, receives: Addressed) -> None:
        """Sends and fills contiguous CPU tensors, all at the same time."""
        # Sends come first, because gloo's own thread spins if data arrives while a send writes.
        works = [self._group.send([x], rank, tag) for rank, x in sends]
        works += [self._group.recv([x], rank, tag) for rank, x in receives]
        for work in works:
            work.wait()

    def close(self) -> None:
        """Fails the waits at both ends of all connections."""
        # gloo cannot cancel a receive. When one times out, it closes all connections of the group.
        for rank in set(range(self._group.size())) - {self._group.rank()}:
            with contextlib.suppress(RuntimeError):
                work = self._group.recv([torch.empty(1, device="cpu")], rank, _UNUSED_TAG)
                work.wait(timedelta(milliseconds=1))

    def _fill(self, tensor: Tensor, rank: int, tag: int) -> Tensor:
        if tensor.numel():  # `send` leaves out empty payloads too.
            self._group.recv([tensor], rank, tag).wait()
        return tensor


def _borrow_as_tensor(data: Payload) -> Tensor:
    """Returns a tensor on the memory of ``data``, which the caller must keep alive.

    Going through its address avoids torch's warning about read-only buffers.
    """
    address = np.frombuffer(data, np.uint8).ctypes.data
    return torch.frombuffer((ctypes.c_uint8 * len(data)).from_address(address), dtype=torch.uint8)
