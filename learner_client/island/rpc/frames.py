"""The messages between the ranks of an island.

They are JSON, because torch's object collectives load pickles.
"""

import contextlib
import ctypes
import json
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from typing import Any, Final, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError, Reason, UsageError, reason_of
from learner_client.model.buffer_pool import host_vector
from learner_client.model.tensors import bytes_of

LENGTH_BYTES: Final = 8

_UNUSED_TAG: Final = (1 << 31) - 1

Addressed = Iterable[tuple[int, Tensor]]
"""Pairs of the other end's rank and a tensor. Both ends list their tensors in the same order."""

Labels = Sequence[Sequence[int]]
"""The rank and the length of each `Bulk` in a message."""


class Bulk:
    """Bytes that travel to one rank beside the JSON, without a copy. Others find them empty."""

    def __init__(self, data: Payload, rank: int = 0) -> None:
        self.data = data
        self.rank = rank


def labels_of(bulks: Iterable[Bulk]) -> Labels:
    """Returns what a message must say for `Messenger.receive`."""
    return [(bulk.rank, len(bulk.data)) for bulk in bulks]


class Sending(NamedTuple):
    """Bytes in flight. gloo reads the memory of ``keep`` until `wait` has returned."""

    works: Sequence[dist.Work]
    keep: object

    def wait(self) -> None:
        """Blocks until the other rank has received them."""
        for work in self.works:
            work.wait()


class Messenger:
    """One rank's end of a gloo group, for any thread. Transfers with the same tag arrive in order.

    Every wait raises gloo's ``RuntimeError`` if the other rank has died or closed its end.
    """

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._rank = group.rank()

    def send(self, tag: int, bulks: Sequence[Bulk]) -> Sending:
        """Starts to send the bytes that are for other ranks. It does not block."""
        leaving = [x for x in bulks if len(x.data) and x.rank != self._rank]
        tensors = [(x.rank, _borrow_as_tensor(x.data)) for x in leaving]
        return Sending([self._group.send([x], rank, tag) for rank, x in tensors], (bulks, tensors))

    def receive(self, source: int, tag: int, labels: Labels) -> list[Payload]:
        """Blocks until this rank's bytes of a `send` are there, and returns those of each label."""
        payloads: list[Payload] = [b""] * len(labels)
        for index, (rank, size) in enumerate(labels):
            if size and rank == self._rank:
                tensor = host_vector(size, torch.uint8)
                self._group.recv([tensor], source, tag).wait()
                payloads[index] = bytes_of(tensor)
        return payloads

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
        for rank in set(range(self._group.size())) - {self._rank}:
            with contextlib.suppress(RuntimeError):
                work = self._group.recv([torch.empty(1, device="cpu")], rank, _UNUSED_TAG)
                work.wait(timedelta(milliseconds=1))


def _borrow_as_tensor(data: Payload) -> Tensor:
    """Returns a tensor on the memory of ``data``, which the caller must keep alive.

    Going through its address avoids torch's warning about read-only buffers.
    """
    address = np.frombuffer(data, np.uint8).ctypes.data
    return torch.frombuffer((ctypes.c_uint8 * len(data)).from_address(address), dtype=torch.uint8)


def frame_of(value: object) -> bytearray:
    """Returns a *frame*: the length of a value's JSON, and then that JSON."""
    body = json.dumps(value).encode()
    return bytearray(len(body).to_bytes(LENGTH_BYTES) + body)


def size_of(frame: bytearray) -> int:
    """Returns the size of a whole frame, of which only the first `LENGTH_BYTES` are needed."""
    return LENGTH_BYTES + int.from_bytes(frame[:LENGTH_BYTES])


def value_of(frame: bytearray) -> Any:  # noqa: ANN401 - any JSON value
    """Decodes a whole frame."""
    return json.loads(frame[LENGTH_BYTES : size_of(frame)])


def tensor_of(frame: bytearray) -> torch.Tensor:
    """Returns the memory of a frame as a tensor."""
    return torch.frombuffer(frame, dtype=torch.uint8)


def encode_error(error: Exception, rank: int) -> list[Any]:
    """Returns an error as the JSON list that `decode_error` unpacks."""
    if isinstance(error, DilocoError):
        return [isinstance(error, UsageError), error.reason, error.message, error.details]
    return [False, Reason.INTERNAL, f"rank {rank} raised {error!r}; see its log", {}]


def decode_error(encoded: Sequence[Any]) -> DilocoError:
    """Undoes `encode_error`."""
    is_usage, reason, message, details = encoded
    error = (UsageError if is_usage else DilocoError)(reason_of(reason), message)
    error.details = details
    return error


@contextlib.contextmanager
def reaching_ranks() -> Iterator[None]:
    """Turns a failed transfer between ranks into ``UNAVAILABLE``."""
    try:
        yield
    except (RuntimeError, OSError) as error:
        raise DilocoError(
            Reason.UNAVAILABLE,
            "a rank of this island died or timed out; let this process exit so that torchrun "
            f"--max-restarts can restart the island: {error}",
        ) from error
