"""Reads and writes tensors that are spread over the ranks as one sequence of bytes.

The sequence consists of the whole tensors, end to end. A rank handles one window at a time, so it
never needs memory for more. The ranks do this work together in jobs, and exchange tensors through
the job's `Call`.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from learner_client.island import transfers
from learner_client.island.blocks import Routing, Run, Vector
from learner_client.island.rpc.calls import Call, Calls
from learner_client.model.boxes import whole_box
from learner_client.model.buffer_pool import host_vector
from learner_client.model.sharding import Holders, Sharding


class Window(NamedTuple):
    """The bytes from ``start`` to before ``stop``, which one rank reads or writes."""

    rank: int
    start: int
    stop: int


Windows = Sequence[Window]


class SpreadTensor(NamedTuple):
    """A whole tensor and its holders."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    placement: Holders


class ByteStream:
    """One rank's view of the sequence. All ranks must make the same calls, within one job.

    Args:
        tensors: the same on all ranks, in order.
        local: this rank's shards, by its names for them. They must be contiguous to be written.

    Attributes:
        starts: the position of each tensor, and then the length of the sequence.
    """

    def __init__(
        self, calls: Calls, tensors: Sequence[SpreadTensor], local: Mapping[str, Tensor]
    ) -> None:
        self._rank = calls.rank
        self.tensors = tensors
        self.local = local
        self._vector = Vector(_runs_of(tensors), calls.machines)
        self.starts = self._vector.starts

    def read(self, call: Call, windows: Windows) -> Tensor:
        """Collects each window from the ranks that hold it. Returns this rank's, as CPU uint8."""
        routing = self._routing(windows)
        flat = host_vector(transfers.size_of(routing.reads), torch.uint8)
        transfers.pack(routing.reads, self._bytes_of, flat)
        return transfers.gather(call, self._rank, routing, flat)

    def write(self, call: Call, windows: Windows, data: Tensor) -> None:
        """Writes the bytes of this rank's window, uint8 on the CPU, into all their holders."""
        routing = self._routing(windows)
        flat = transfers.spread(call, self._rank, routing, data)
        transfers.unpack(routing.writes, self._bytes_of, flat)

    def _routing(self, windows: Windows) -> Routing:
        """Returns which slices this rank sends and receives to fill or empty the windows."""
        return self._vector.routing(self._rank, {x.rank: (x.start, x.stop) for x in windows})

    def _bytes_of(self, name: str) -> Tensor:
        """Returns a local shard as uint8, with a last dimension for the bytes of an element."""
        tensor = self.local[name]
        return tensor.reshape(-1).view(torch.uint8).view(*tensor.shape, tensor.dtype.itemsize)


def _runs_of(tensors: Sequence[SpreadTensor]) -> list[Run]:
    """Returns the tensors as runs of bytes, with an extra dimension for each element's bytes."""

    @functools.cache
    def in_bytes(sharding: Sharding, size: int) -> Sharding:
        return Sharding(x._replace(box=(*x.box, (0, size))) for x in sharding.shards)

    return [
        Run(
            whole_box((*shape, dtype.itemsize)),
            Holders(in_bytes(placement.sharding, dtype.itemsize), placement.names),
        )
        for _, shape, dtype, placement in tensors
    ]
