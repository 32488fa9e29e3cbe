"""Sends and receives an island's inner state a window at a time, so that no rank holds it whole.

The state's whole tensors, end to end, form one sequence of bytes, which is cut into windows.
Between two islands, the windows travel from rank to rank in lanes. With any other peer, they
pass through rank 0 and form the payload that a single process would send.

The three jobs run on background threads of all ranks, and everything else on rank 0. There, a
`NotedTensors` is only the state's handle: the ranks keep their tensors for as long as it exists,
and know them by ``held.number(handle)``.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from decoupled_diloco.codecs import iter_chunks
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.checkpoint.transfer import (
    Incoming,
    IncomingTensors,
    OutgoingTensors,
    oversized,
)
from learner_client.island.byte_streams import ByteStream, Window, Windows
from learner_client.island.carrier import IslandCarrier
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.commands import Bulk
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.model import safetensors_io
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Handle
from learner_client.model.inner_state import not_safetensors
from learner_client.model.safetensors_io import NotedTensors, Spec, metadata_for
from learner_client.model.tensors import bytes_of
from learner_client.sync.lane import WINDOW_BYTES, LaneReceiver, LaneSender, window_sets
from learner_client.transport.runtime import Runtime

Expect = Callable[[Sequence[Spec], NotedTensors], None]
"""Makes the ranks allocate a state. The second argument has its notes, and becomes its handle."""


class StateTransfers:
    """Chooses how a state travels to or from a peer. Every rank must create it."""

    def __init__(self, calls: Calls, carrier: IslandCarrier) -> None:
        self.calls = calls
        self.carrier = carrier
        self._shares = calls.held.shares
        calls.jobs.add(self.read, self.keep, self.write)

    # -- jobs on a state, which is a `ByteStream` in ``calls.held`` ------------------------

    def read(self, call: Call, state: int, windows: Windows) -> Bulk:
        """Returns this rank's window."""
        return Bulk(bytes_of(self._shares[state].read(call, windows)))

    def keep(self, call: Call, state: int, windows: Windows, number: int) -> bytes:
        """Keeps this rank's window as the value ``number``, and returns its digest."""
        self._shares[number] = data = self.read(call, state, windows).data
        return xxhash.xxh3_128_digest(data)

    def write(self, call: Call, state: int, windows: Windows, number: int | None = None) -> None:
        """Writes this rank's window, which is the value ``number`` or else the call's data."""
        payloads = call.data if number is None else [self._shares.pop(number)]
        # A rank without a window must still receive its shards from the others.
        data = torch.from_numpy(np.frombuffer(payloads[0] if payloads else bytearray(), np.uint8))
        self._shares[state].write(call, windows, data)

    # -- on rank 0 -------------------------------------------------------------------------

    @property
    def max_lanes(self) -> int:
        """The ranks that can send or receive windows now; 0 if only rank 0 can."""
        return self.calls.world_size if self.carrier.are_connected else 0

    def outgoing(self, state: NotedTensors, donate: pb.Donate) -> OutgoingTensors:
        """Returns the transfer of a captured state."""
        if self.max_lanes and donate.max_lanes:
            return _OutgoingLanes(self, state, donate)
        return _OutgoingWindows(self, state)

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
        num_bytes = _stream_of(self.calls, state).starts[-1]
        for [window] in window_sets(num_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            buffer = host_vector(len(window), torch.uint8)
            yield buffer.numpy()
            number = self.calls.held.number(state)
            data = {ROOT_RANK: [bytes_of(buffer)]}
            self.calls.scatter(data, self.write, number, _by_rank([window]))


def _stream_of(calls: Calls, state: NotedTensors) -> ByteStream:
    stream: ByteStream = calls.held.shares[calls.held.number(state)]
    return stream


def _describe(calls: Calls, state: NotedTensors) -> tuple[bytes, int]:
    """Returns a state's safetensors header, and the size of its whole tensors in bytes."""
    stream = _stream_of(calls, state)
    specs = [(x.name, x.shape, x.dtype) for x in stream.tensors]
    return safetensors_io.header_of(specs, metadata_for(state.notes)), stream.starts[-1]


def _by_rank(windows: list[range]) -> Windows:
    """Assigns the window in lane i to rank i."""
    return [Window(rank, window.start, window.stop) for rank, window in enumerate(windows)]


class _OutgoingWindows(OutgoingTensors):
    """Sends a state through rank 0, as the payload that a single process would send.

    The ranks keep their copies until the end, because the digest takes a pass of its own.
    """

    def __init__(self, jobs: StateTransfers, state: NotedTensors) -> None:
        self._jobs = jobs
        self._calls = jobs.calls
        self._state: NotedTensors | None = state
        """The handle, which `discard` may set to None from any thread.

        A method copies it to a local variable first, so that the tensors outlive a running job.
        """
        self._header, self._data_bytes = _describe(jobs.calls, state)
        self.num_bytes = len(self._header) + self._data_bytes

    def slices(self) -> Iterator[memoryview]:
        """Yields the header, and then each window as the ranks gather it on rank 0.

        After `discard` it ends early. The peer then misses announced bytes, and rejects the state.
        """
        yield from iter_chunks(self._header)
        for windows in window_sets(self._data_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            if (state := self._state) is None:
                return
            number = self._calls.held.number(state)
            replies = self._calls.run(self._jobs.read, number, _by_rank(windows))
            yield from iter_chunks(replies[ROOT_RANK].data)

    def take_chunks(self) -> Iterator[bytes]:
        return map(bytes, self.slices())

    def discard(self) -> None:
        self._state = None


class _OutgoingLanes(LaneSender):
    """Writes the main stream on rank 0, and has each rank send its own windows."""

    def __init__(self, jobs: StateTransfers, state: NotedTensors, donate: pb.Donate) -> None:
        super().__init__(donate, jobs.calls.world_size, WINDOW_BYTES)
        self._jobs = jobs
        self._calls = jobs.calls
        self._state: NotedTensors | None = state
        self._loaded = Handle()
        self._set_header(*_describe(jobs.calls, state))

    def discard(self) -> None:
        self._state = None

    async def _load_windows(self, windows: list[range], runtime: Runtime) -> bytes:
        self._loaded = self._calls.held.add(Handle())
        gather = partial(self._gather_windows, _by_rank(windows), self._loaded)
        digests = await runtime.offload(gather)
        return b"".join(digests[: len(windows)])

    async def _send_windows(self, windows: list[range]) -> None:
        loaded = self._loaded
        self._loaded = Handle()  # The ranks drop their windows once these are sent.
        number = self._calls.held.number(loaded)
        send = self._jobs.carrier.connections.send_window
        await self._calls.transfer_keeping(
            loaded, send, self._jobs.carrier.member, self.lanes, _by_rank(windows), number
        )

    def _gather_windows(self, windows: Windows, data: Handle) -> list[bytes]:
        """Has each rank keep its window under the handle ``data``, and returns their digests."""
        if (state := self._state) is None:
            raise asyncio.CancelledError  # The donation ended while this waited for a thread.
        number_of = self._calls.held.number
        return self._calls.run(self._jobs.keep, number_of(state), windows, number_of(data))


class _IncomingLanes(LaneReceiver):
    """Reads the main stream on rank 0, and has each rank receive its own windows."""

    def __init__(
        self, jobs: StateTransfers, lanes: pb.Lanes, max_bytes: int, expect: Expect
    ) -> None:
        super().__init__(lanes, jobs.calls.world_size)
        if self.num_bytes > max_bytes:
            raise oversized(self.num_bytes, max_bytes)
        self._calls = jobs.calls
        self._expect = expect
        self._jobs = jobs
        self._state: NotedTensors | None = None

    async def _store_header(self, header: bytes, runtime: Runtime) -> None:
        try:
            specs, notes = safetensors_io.specs_of(header, self._lanes.data_bytes)
        except ValueError as error:
            raise not_safetensors(self.num_bytes, error) from None
        # A handle without tensors, under which `Expect` has the ranks allocate theirs.
        self._state = safetensors_io.noted({}, notes)
        await runtime.offload(partial(self._expect, specs, self._state))

    async def _receive_windows(
        self, windows: list[range], digests: bytes, runtime: Runtime
    ) -> None:
        by_rank = _by_rank(windows)
        received = self._calls.held.add(Handle())
        number = self._calls.held.number(received)
        receive = self._jobs.carrier.connections.receive_window
        await self._calls.transfer_keeping(
            received, receive, self._jobs.carrier.member, self._lanes, by_rank, digests, number
        )
        await runtime.offload(partial(self._write, by_rank, received))

    def _write(self, windows: Windows, received: Handle) -> None:
        number_of = self._calls.held.number
        self._calls.run(self._jobs.write, number_of(self._state), windows, number_of(received))

    def finish(self) -> NotedTensors:
        self._check_complete()
        assert self._state is not None, "the header has arrived"
        return self._state
