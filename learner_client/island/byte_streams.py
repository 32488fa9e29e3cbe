"""Reads and writes tensors that are spread over the ranks as one sequence of bytes.

The sequence consists of the whole tensors, end to end. A rank handles one window at a time, so it
never needs memory for more. The ranks do this work together in jobs, and exchange tensors through
the job's `Call`.
"""

import functools
from collections.abc import Iterable, Mapping, Sequence

import torch
from torch import Tensor

from learner_client.checkpoint.outline import Tensors
from learner_client.checkpoint.resharding import Whole
from learner_client.island import transfers
from learner_client.island.blocks import Routing, Run, Vector
from learner_client.island.rpc.calls import Call, Calls
from learner_client.model.boxes import whole_box
from learner_client.model.sharding import Holders, Sharding

Windows = Sequence[tuple[int, int]]
"""The start and stop of the bytes that each rank reads or writes. Later ranks may have none."""


class ByteStream:
    """One rank's view of the sequence. All ranks must make the same calls, within one job.

    Args:
        tensors: by name, the same on all ranks and in the same order.
        local: this rank's shards, by its names for them. They must be contiguous to be written.

    Attributes:
        starts: the position of each tensor, and then the length of the sequence.
    """

    def __init__(self, calls: Calls, tensors: Mapping[str, Whole], local: Tensors) -> None:
        self._rank = calls.rank
        self.tensors = tensors
        self.local = local
        self._vector = Vector(_runs_of(tensors.values()), calls.machines)
        self.starts = self._vector.starts

    def read(self, call: Call, windows: Windows) -> Tensor:
        """Collects each window from the ranks that hold it. Returns this rank's, as CPU uint8."""
        return transfers.read(call, self._routing(windows), self._bytes_of, torch.uint8)

    def write(self, call: Call, windows: Windows, data: Tensor) -> None:
        """Writes the bytes of this rank's window, uint8 on the CPU, into all their holders."""
        transfers.write(call, self._routing(windows), self._bytes_of, data)

    def _routing(self, windows: Windows) -> Routing:
        """Returns which slices this rank sends and receives to fill or empty the windows."""
        return self._vector.routing(self._rank, dict(enumerate(windows)))

    def _bytes_of(self, name: str) -> Tensor:
        """Returns a local shard as uint8, with a last dimension for the bytes of an element."""
        tensor = self.local[name]
        return tensor.reshape(-1).view(torch.uint8).view(*tensor.shape, tensor.dtype.itemsize)


def _runs_of(tensors: Iterable[Whole]) -> list[Run]:
    """Returns the tensors as runs of bytes, with an extra dimension for each element's bytes."""

    @functools.cache
    def in_bytes(sharding: Sharding, size: int) -> Sharding:
        return Sharding(x._replace(box=(*x.box, (0, size))) for x in sharding.shards)

    runs = []
    for shape, dtype, holders in tensors:
        size = getattr(torch, dtype).itemsize
        bytewise = Holders(in_bytes(holders.sharding, size), holders.names)
        runs.append(Run(whole_box((*shape, size)), bytewise))
    return runs
