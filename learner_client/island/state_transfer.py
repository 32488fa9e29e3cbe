"""Sends and receives an island's inner state a window at a time, so that no rank holds it whole.

The state's whole tensors, end to end, form one sequence of bytes, which is cut into windows.
Between two islands, the windows travel from rank to rank in lanes. With any other peer, they
pass through rank 0 and form the payload that a single process would send.

The jobs run on background threads of all ranks, and everything else on rank 0.
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from decoupled_diloco.codecs import iter_chunks
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint.transfer import Incoming, IncomingTensors, OutgoingTensors, oversized
from learner_client.island.byte_streams import ByteStream, Windows
from learner_client.island.connections import Connections
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.frames import Bulk
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.model import safetensors_io
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Handle
from learner_client.model.safetensors_io import NotedTensors, Spec, metadata_for
from learner_client.model.tensors import bytes_of
from learner_client.sync.lane import WINDOW_BYTES, LaneReceiver, LaneSender, window_sets
from learner_client.transport.runtime import Runtime

Expect = Callable[[Sequence[Spec], NotedTensors], None]
"""Makes the ranks allocate a state. The second argument has its notes, and gets its handle."""


class StateTransfers:
    """Chooses how a state travels to or from a peer. Every rank must create it."""

    def __init__(self, calls: Calls, connections: Connections) -> None:
        self.calls = calls
        self.connections = connections
        calls.jobs.add(self.read, self.keep, self.write, self.write_kept)

    # -- jobs ------------------------------------------------------------------------------

    def read(self, call: Call, stream: Handle[ByteStream], windows: Windows) -> Bulk:
        """Returns this rank's window."""
        return Bulk(bytes_of(stream.share.read(call, windows)))

    def keep(
        self, call: Call, stream: Handle[ByteStream], windows: Windows, data: Handle[memoryview]
    ) -> bytes:
        """Keeps this rank's window in ``data``, and returns its digest."""
        data.share = bytes_of(stream.share.read(call, windows))
        return xxhash.xxh3_128_digest(data.share)

    def write(self, call: Call, stream: Handle[ByteStream], windows: Windows, data: Bulk) -> None:
        """Writes this rank's window. A rank without one still gets its shards from the others."""
        values = np.frombuffer(data.data or bytearray(), np.uint8)
        stream.share.write(call, windows, torch.from_numpy(values))

    def write_kept(
        self, call: Call, stream: Handle[ByteStream], windows: Windows, data: Handle[memoryview]
    ) -> None:
        """Like `write`, for the window that this rank has received itself."""
        self.write(call, stream, windows, Bulk(data.take()))

    # -- on rank 0 -------------------------------------------------------------------------

    @property
    def max_lanes(self) -> int:
        """The ranks that can send or receive windows now; 0 if only rank 0 can."""
        return self.calls.world_size if self.connections.are_connected else 0

    def outgoing(
        self, stream: Handle[ByteStream], notes: Mapping[str, Any], donate: pb.Donate
    ) -> OutgoingTensors:
        """Returns the transfer of a captured state."""
        specs = [(k, x.shape, getattr(torch, x.dtype)) for k, x in stream.share.tensors.items()]
        header = safetensors_io.header_of(specs, metadata_for(notes))
        if self.max_lanes and donate.max_lanes:
            return _OutgoingLanes(self, stream, header, donate)
        return _OutgoingWindows(self, stream, header)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int, expect: Expect) -> Incoming:
        """Returns the receiver of a peer's state. It raises as `IncomingTensors`."""
        if header.HasField("lanes"):
            return _IncomingLanes(self, header.lanes, max_bytes, expect)
        return IncomingTensors(header.encoding, max_bytes, partial(self._generate_buffers, expect))

    def _generate_buffers(
        self, expect: Expect, specs: Sequence[Spec], state: NotedTensors
    ) -> Iterator[npt.NDArray[np.uint8]]:
        """Yields rank 0's windows to be filled, and passes each on when it is full."""
        expect(specs, state)
        num_bytes = state.handle.share.starts[-1]
        for [window] in window_sets(num_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            buffer = host_vector(len(window), torch.uint8)
            yield buffer.numpy()
            self.calls.run(self.write, state.handle, _by_rank([window]), Bulk(bytes_of(buffer)))


def _by_rank(windows: list[range]) -> Windows:
    """Assigns the window in lane i to rank i."""
    return [(window.start, window.stop) for window in windows]


class _OutgoingWindows(OutgoingTensors):
    """Sends a state through rank 0, as the payload that a single process would send.

    The ranks keep their copies until the end, because the digest takes a pass of its own.
    """

    def __init__(self, jobs: StateTransfers, stream: Handle[ByteStream], header: bytes) -> None:
        self._jobs = jobs
        self._stream: Handle[ByteStream] | None = stream  # Any thread may `discard` it.
        self._header = header
        self._data_bytes = stream.share.starts[-1]
        self.num_bytes = len(header) + self._data_bytes

    def slices(self) -> Iterator[memoryview]:
        """Yields the header, and then each window as the ranks gather it on rank 0.

        After `discard` it ends early. The peer then misses announced bytes, and rejects the state.
        """
        yield from iter_chunks(self._header)
        for windows in window_sets(self._data_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            if (stream := self._stream) is None:
                return
            replies = self._jobs.calls.run(self._jobs.read, stream, _by_rank(windows))
            yield from iter_chunks(replies[ROOT_RANK].data)

    def take_chunks(self) -> Iterator[bytes]:
        return map(bytes, self.slices())

    def discard(self) -> None:
        self._stream = None


class _OutgoingLanes(LaneSender):
    """Writes the main stream on rank 0, and has each rank send its own windows."""

    def __init__(
        self, jobs: StateTransfers, stream: Handle[ByteStream], header: bytes, donate: pb.Donate
    ) -> None:
        super().__init__(donate, jobs.calls.world_size, WINDOW_BYTES)
        self._jobs = jobs
        self._stream: Handle[ByteStream] | None = stream
        self._loaded = Handle[memoryview]()
        self._set_header(header, stream.share.starts[-1])

    def discard(self) -> None:
        self._stream = None

    async def _load_windows(self, windows: list[range], runtime: Runtime) -> bytes:
        def gather() -> list[bytes]:
            if (stream := self._stream) is None:
                raise asyncio.CancelledError  # The donation ended while this waited for a thread.
            return self._jobs.calls.run(self._jobs.keep, stream, _by_rank(windows), self._loaded)

        digests = await runtime.offload(gather)
        return b"".join(digests[: len(windows)])

    async def _send_windows(self, windows: list[range]) -> None:
        # The ranks drop their windows once these are sent.
        loaded = self._loaded
        self._loaded = Handle()
        connections = self._jobs.connections
        await connections.on_all(connections.send_window, self.lanes, _by_rank(windows), loaded)


class _IncomingLanes(LaneReceiver):
    """Reads the main stream on rank 0, and has each rank receive its own windows."""

    def __init__(
        self, jobs: StateTransfers, lanes: pb.Lanes, max_bytes: int, expect: Expect
    ) -> None:
        super().__init__(lanes, jobs.calls.world_size)
        if self.num_bytes > max_bytes:
            raise oversized(self.num_bytes, max_bytes)
        self._expect = expect
        self._jobs = jobs
        self._state = NotedTensors()

    async def _store_header(self, header: bytes, runtime: Runtime) -> None:
        specs, notes = safetensors_io.specs_of(header, self._lanes.data_bytes)
        self._state = safetensors_io.noted({}, notes)
        await runtime.offload(partial(self._expect, specs, self._state))

    async def _receive_windows(
        self, windows: list[range], digests: bytes, runtime: Runtime
    ) -> None:
        jobs = self._jobs
        by_rank = _by_rank(windows)
        data = Handle[memoryview]()
        receive = jobs.connections.receive_window
        await jobs.connections.on_all(receive, self._lanes, by_rank, digests, data)
        stream = self._state.handle
        await runtime.offload(lambda: jobs.calls.run(jobs.write_kept, stream, by_rank, data))

    def finish(self) -> NotedTensors:
        self._check_complete()
        return self._state
