"""Sends and receives an island's inner state a window at a time, so that no rank holds it whole.

The state's whole tensors, end to end, form one sequence of bytes, which is cut into windows.
Between two islands, each window travels in a lane of its own from rank to rank, and rank 0's stream
carries only the safetensors header and the windows' digests. With any other peer, the windows pass
through rank 0 and form the payload that a single process would send.

`_WindowJobs` runs on background threads of all ranks, and everything else on rank 0. There, a
`NotedTensors` is only the state's handle: the ranks keep their tensors for as long as it exists,
and know them by ``held.number(handle)``.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from decoupled_diloco.codecs import Payload, iter_chunks
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.checkpoint.transfer import (
    Incoming,
    IncomingTensors,
    OutgoingTensors,
    oversized,
)
from learner_client.core.progress import ProgressMeter
from learner_client.island.byte_streams import ByteStream, Window, Windows
from learner_client.island.carrier import IslandCarrier
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.star import ROOT_RANK
from learner_client.model import safetensors_io
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Handle
from learner_client.model.inner_state import not_safetensors
from learner_client.model.safetensors_io import NotedTensors, Spec, metadata_for
from learner_client.model.tensors import bytes_of
from learner_client.sync.lane import DIGEST_BYTES, END, MAX_WINDOW_BYTES
from learner_client.transport.runtime import Runtime

WINDOW_BYTES = 16 << 20

Expect = Callable[[Sequence[Spec], NotedTensors], None]
"""Has the ranks allocate a state. The second argument has its notes, and becomes its handle."""


class _WindowJobs:
    """One rank's jobs on the windows of a state, which is a `ByteStream` in ``calls.held``."""

    def __init__(self, calls: Calls) -> None:
        self.calls = calls
        self._shares = calls.held.shares
        calls.jobs.add(self.read, self.keep, self.write)

    def read(self, call: Call, state: int, windows: Windows) -> Payload:
        """Returns this rank's window."""
        return bytes_of(self._shares[state].read(call, windows))

    def keep(self, call: Call, state: int, windows: Windows, number: int) -> bytes:
        """Keeps this rank's window as the value ``number``, and returns its digest."""
        self._shares[number] = data = self.read(call, state, windows)
        return xxhash.xxh3_128_digest(data)

    def write(self, call: Call, state: int, windows: Windows, number: int | None = None) -> None:
        """Writes this rank's window, which is the value ``number`` or else the call's data."""
        payloads = call.data if number is None else [self._shares.pop(number)]
        # A rank without a window still takes part, to receive its shards from the others.
        data = torch.from_numpy(np.frombuffer(payloads[0] if payloads else bytearray(), np.uint8))
        self._shares[state].write(call, windows, data)


class StateTransfers:
    """Chooses how a state travels to or from a peer. Every rank must create it."""

    def __init__(self, calls: Calls, carrier: IslandCarrier) -> None:
        self._calls = calls
        self._carrier = carrier
        self._jobs = _WindowJobs(calls)

    @property
    def max_lanes(self) -> int:
        """The ranks that can send or receive windows now; 0 if only rank 0 can."""
        return self._calls.world_size if self._carrier.are_connected else 0

    def outgoing(self, state: NotedTensors, donate: pb.Donate) -> OutgoingTensors:
        """Returns the transfer of a captured state. For rank 0."""
        both_have_lanes = self.max_lanes > 0 and donate.max_lanes > 0
        if both_have_lanes:
            return _OutgoingLanes(self._jobs, self._carrier, state, donate)
        return _OutgoingWindows(self._jobs, state)

    def incoming(self, header: pb.RecoverHeader, max_bytes: int, expect: Expect) -> Incoming:
        """Returns the receiver of a peer's state. For rank 0. It raises as `IncomingTensors`."""
        if header.HasField("lanes"):
            return _IncomingLanes(self._jobs, self._carrier, header.lanes, max_bytes, expect)
        return IncomingTensors(header.encoding, max_bytes, partial(self._generate_buffers, expect))

    def _generate_buffers(
        self, expect: Expect, specs: Sequence[Spec], state: NotedTensors
    ) -> Iterator[npt.NDArray[np.uint8]]:
        """Yields rank 0's windows to be filled, and passes each on when it is full."""
        expect(specs, state)
        num_bytes = _stream_of(self._calls, state).starts[-1]
        for [window] in _window_sets(num_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            buffer = host_vector(window.stop - window.start, torch.uint8)
            yield buffer.numpy()
            number = self._calls.held.number(state)
            data = {ROOT_RANK: [bytes_of(buffer)]}
            self._calls.scatter(data, self._jobs.write, number, [window])


def _stream_of(calls: Calls, state: NotedTensors) -> ByteStream:
    stream: ByteStream = calls.held.shares[calls.held.number(state)]
    return stream


def _window_sets(num_bytes: int, num_lanes: int, window_bytes: int) -> Iterator[Windows]:
    """Yields the windows that travel at the same time. Rank i has lane i."""
    starts = iter(range(0, num_bytes, window_bytes))
    while concurrent_starts := list(itertools.islice(starts, num_lanes)):
        yield [
            Window(lane, start, min(start + window_bytes, num_bytes))
            for lane, start in enumerate(concurrent_starts)
        ]


class _OutgoingWindows(OutgoingTensors):
    """Sends a state through rank 0, as the payload that a single process would send.

    The ranks keep their copies until the end, because the digest takes a pass of its own.
    """

    def __init__(self, jobs: _WindowJobs, state: NotedTensors) -> None:
        stream = _stream_of(jobs.calls, state)
        self._jobs = jobs
        self._calls = jobs.calls
        self._state: NotedTensors | None = state
        """The handle, which `discard` may set to None from any thread.

        A method copies it to a local variable first, so that the tensors outlive a running job.
        """
        specs = [(x.name, x.shape, x.dtype) for x in stream.tensors]
        self._header = safetensors_io.header_of(specs, metadata_for(state.notes))
        self._data_bytes = stream.starts[-1]
        self.num_bytes = len(self._header) + self._data_bytes

    def slices(self) -> Iterator[memoryview]:
        """Yields the header, and then each window as the ranks gather it on rank 0.

        After `discard` it ends early. The peer then misses announced bytes, and rejects the state.
        """
        yield from iter_chunks(self._header)
        for windows in _window_sets(self._data_bytes, num_lanes=1, window_bytes=WINDOW_BYTES):
            if (state := self._state) is None:
                return
            replies = self._calls.run(self._jobs.read, self._calls.held.number(state), windows)
            yield from iter_chunks(replies[ROOT_RANK])

    def take_chunks(self) -> Iterator[bytes]:
        return map(bytes, self.slices())

    def discard(self) -> None:
        self._state = None


class _OutgoingLanes(_OutgoingWindows):
    """Has each rank send its own windows, after rank 0's stream has carried their digests."""

    lanes: pb.Lanes

    def __init__(
        self, jobs: _WindowJobs, carrier: IslandCarrier, state: NotedTensors, donate: pb.Donate
    ) -> None:
        super().__init__(jobs, state)
        self._carrier = carrier
        self.lanes = pb.Lanes(
            key=secrets.token_bytes(16),
            count=min(jobs.calls.world_size, donate.max_lanes),
            header_bytes=len(self._header),
            data_bytes=self._data_bytes,
            window_bytes=WINDOW_BYTES,
            shard_addresses=donate.shard_addresses,
        )
        num_windows = -(-self._data_bytes // WINDOW_BYTES)
        # This counts only rank 0's stream, without the bytes in the lanes.
        self.num_bytes = len(self._header) + DIGEST_BYTES * num_windows + len(END)

    async def describe(self, _runtime: Runtime, _meter: ProgressMeter) -> types_pb2.Encoding:
        return types_pb2.Encoding(codec=INNER_STATE_CODEC, payload_bytes=self.num_bytes)

    async def chunks(self, runtime: Runtime) -> AsyncIterator[bytes]:
        """Yields rank 0's stream, and has the ranks send their windows after their digests."""
        for chunk in iter_chunks(self._header):
            yield bytes(chunk)
        lanes = self.lanes
        held = self._calls.held
        for windows in _window_sets(lanes.data_bytes, lanes.count, lanes.window_bytes):
            windows_handle = held.add(Handle())
            digests = await runtime.offload(partial(self._gather_windows, windows, windows_handle))
            yield b"".join(digests[window.rank] for window in windows)
            send = self._carrier.connections.send_window
            await self._calls.transfer_keeping(
                windows_handle,
                send,
                self._carrier.member,
                lanes,
                windows,
                held.number(windows_handle),
            )
        yield END

    def _gather_windows(self, windows: Windows, data: Handle) -> list[bytes]:
        """Has each rank keep its window under the handle ``data``, and returns their digests."""
        if (state := self._state) is None:
            raise asyncio.CancelledError  # The donation ended while this waited for a thread.
        number_of = self._calls.held.number
        return self._calls.run(self._jobs.keep, number_of(state), windows, number_of(data))


class _IncomingLanes:
    """Reads the header and the digests on rank 0, and has each rank receive its own windows."""

    def __init__(
        self,
        jobs: _WindowJobs,
        carrier: IslandCarrier,
        lanes: pb.Lanes,
        max_bytes: int,
        expect: Expect,
    ) -> None:
        calls = jobs.calls
        if not (0 < lanes.count <= calls.world_size and 0 < lanes.window_bytes <= MAX_WINDOW_BYTES):
            raise malformed(f"a donor offers {lanes.count} lanes of {lanes.window_bytes} bytes")
        self.num_bytes = lanes.header_bytes + lanes.data_bytes
        if self.num_bytes > max_bytes:
            raise oversized(self.num_bytes, max_bytes)
        self._calls = calls
        self._carrier = carrier
        self._lanes = lanes
        self._expect = expect
        self._jobs = jobs
        self._window_sets = _window_sets(lanes.data_bytes, lanes.count, lanes.window_bytes)
        self._next_windows = next(self._window_sets, None)
        self._unread = bytearray()
        self._state: NotedTensors | None = None

    async def take(self, _offset: int, data: bytes, runtime: Runtime) -> None:
        """Takes a chunk of rank 0's stream, and receives the windows whose digests are complete."""
        self._unread += data
        if self._state is None and (header := self._read(self._lanes.header_bytes)) is not None:
            try:
                specs, notes = safetensors_io.specs_of(header, self._lanes.data_bytes)
            except ValueError as error:
                raise not_safetensors(self.num_bytes, error) from None
            # A handle without tensors, under which `Expect` has the ranks allocate theirs.
            self._state = safetensors_io.noted({}, notes)
            await runtime.offload(partial(self._expect, specs, self._state))
        while self._state is not None and (windows := self._next_windows):
            if (digests := self._read(DIGEST_BYTES * len(windows))) is None:
                return
            received = self._calls.held.add(Handle())
            number = self._calls.held.number(received)
            receive = self._carrier.connections.receive_window
            await self._calls.transfer_keeping(
                received, receive, self._carrier.member, self._lanes, windows, digests, number
            )
            await runtime.offload(partial(self._write, windows, received))
            self._next_windows = next(self._window_sets, None)

    def _read(self, num_bytes: int) -> bytes | None:
        """Takes bytes of rank 0's stream, or returns None if not that many have arrived."""
        if len(self._unread) < num_bytes:
            return None
        data = self._unread[:num_bytes]
        self._unread = self._unread[num_bytes:]
        return bytes(data)

    def _write(self, windows: Windows, received: Handle) -> None:
        number_of = self._calls.held.number
        self._calls.run(self._jobs.write, number_of(self._state), windows, number_of(received))

    def finish(self) -> NotedTensors:
        if self._state is None or self._next_windows or self._unread != END:
            raise DilocoError(Reason.TRUNCATED, "the inner state ends before its last window")
        return self._state
