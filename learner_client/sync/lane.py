"""Sends and receives optimizer state in lanes, in the format that a process and an island share.

The tensors' bytes are cut into windows, and each lane carries one window at a time. For each
window, both ends make a ``Recover`` call to the same shard, relay or leader, which passes the bytes
from one call to the other. The recovery's main stream, through the leader, carries the safetensors
header, then each window's digest before that window is sent, and finally one end byte.
"""

import asyncio
import contextlib
import itertools
import secrets
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from functools import partial
from typing import Final

import numpy as np
import xxhash

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload, chunk_messages, iter_chunks
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC, incarnation_to, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.checkpoint.transfer import Incoming, IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.model.safetensors_io import NotedTensors
from learner_client.state.grants import Grant
from learner_client.sync.link import LearnerLink
from learner_client.sync.routes import CHUNK_PATIENCE_S, Routes
from learner_client.transport.runtime import Runtime

WINDOW_BYTES: Final = 16 << 20
DIGEST_BYTES: Final = 16
_MAX_WINDOW_BYTES: Final = 1 << 28
_END: Final = b"."
"""The main stream's last byte. The leader ends a recovery there, so it follows the last window."""

_LENGTH_BYTES: Final = 8
"""A safetensors payload begins with the length of its header."""


class Lane:
    """One window's call. Both methods raise ``NO_PROGRESS``, which fails only this attempt.

    Args:
        lanes: the donor's description of the transfer.
        start: the window's first byte.
    """

    def __init__(
        self,
        routes: Routes,
        learner_id: str,
        incarnation: types_pb2.Incarnation,
        lanes: pb.Lanes,
        start: int,
    ) -> None:
        window = pb.Window(key=lanes.key, number=start // lanes.window_bytes)
        self._routes = routes
        self._hello = pb.RecoverHello(learner_id=learner_id, incarnation=incarnation, window=window)
        # The lanes are spread over the shards or relays. An empty address means the leader.
        addresses = lanes.shard_addresses or [""]
        self._address = addresses[window.number % lanes.count % len(addresses)]

    async def send(self, window: Payload) -> None:
        """Sends a window. It needs no timeout, because the leader ends a donation that stalls."""

        async def requests() -> AsyncIterator[pb.RecoverRequest]:
            hello = pb.RecoverHello(donor=True)
            hello.MergeFrom(self._hello)
            yield pb.RecoverRequest(hello=hello)
            for message in chunk_messages(pb.RecoverRequest, window):
                yield message

        async with self._call(requests()) as responses:
            await anext(responses, None)  # Waits for the call to end.

    async def receive(self, num_bytes: int, digest: bytes) -> memoryview:
        """Returns a window, in writable memory, if it has this size and XXH3-128."""

        async def requests() -> AsyncIterator[pb.RecoverRequest]:
            yield pb.RecoverRequest(hello=self._hello)

        window = memory.empty(num_bytes, np.uint8).data
        num_received = 0
        async with self._call(requests()) as responses:
            while (response := await _next_in_time(responses)) is not None:
                # Surplus bytes are cut off, so that a sender cannot overrun the window.
                data = response.chunk.data[: num_bytes - num_received]
                window[num_received : num_received + len(data)] = data
                num_received += len(data)
            if num_received < num_bytes or xxhash.xxh3_128_digest(window) != digest:
                raise DilocoError(Reason.CORRUPT, "a window does not match its digest")
        return window

    @contextlib.asynccontextmanager
    async def _call(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncIterator[AsyncGenerator[pb.RecoverResponse]]:
        """Yields a call's responses. Any error becomes ``NO_PROGRESS``.

        Otherwise the learner would mistake an error such as ``UNAVAILABLE`` for a lost leader.
        """
        try:
            transport = await self._routes.transport_to(self._address)
            async with contextlib.aclosing(transport.recover(requests)) as responses:
                yield responses
        except DilocoError as error:
            raise DilocoError(
                Reason.NO_PROGRESS, f"a lane of inner state failed: {error}"
            ) from None


async def _next_in_time(responses: AsyncIterator[pb.RecoverResponse]) -> pb.RecoverResponse | None:
    try:
        async with asyncio.timeout(CHUNK_PATIENCE_S):
            return await anext(responses, None)
    except TimeoutError:
        raise DilocoError(Reason.UNAVAILABLE, f"nothing came for {CHUNK_PATIENCE_S:g} s") from None


def window_sets(num_bytes: int, num_lanes: int, window_bytes: int) -> Iterator[list[range]]:
    """Returns the byte ranges of the windows that travel at the same time, in order of lane."""
    starts = range(0, num_bytes, window_bytes)
    windows = (range(start, min(start + window_bytes, num_bytes)) for start in starts)
    return map(list, itertools.batched(windows, num_lanes, strict=False))


class LaneSender(OutgoingTensors, ABC):
    """Writes the main stream. A subclass calls `_set_header` before `describe`, and sends windows.

    Attributes:
        num_bytes: size of the main stream, without the bytes in the lanes.
    """

    lanes: pb.Lanes

    def __init__(self, donate: pb.Donate, max_lanes: int, window_bytes: int) -> None:
        self._header = b""
        self.lanes = pb.Lanes(
            key=secrets.token_bytes(16),
            count=min(max_lanes, donate.max_lanes),
            window_bytes=window_bytes,
            shard_addresses=donate.shard_addresses,
        )

    def _set_header(self, header: bytes, data_bytes: int) -> None:
        """Records the safetensors header and the size of the tensors that it describes."""
        self._header = header
        self.lanes.header_bytes = len(header)
        self.lanes.data_bytes = data_bytes
        num_windows = -(-data_bytes // self.lanes.window_bytes)
        self.num_bytes = len(header) + DIGEST_BYTES * num_windows + len(_END)

    async def describe(self, _runtime: Runtime, _meter: ProgressMeter) -> types_pb2.Encoding:
        """Returns the main stream's size. It needs no digest, because each window has one."""
        return types_pb2.Encoding(codec=INNER_STATE_CODEC, payload_bytes=self.num_bytes)

    async def chunks(self, runtime: Runtime) -> AsyncIterator[bytes]:
        """Yields the main stream, and sends each set of windows after yielding its digests."""
        for chunk in iter_chunks(self._header):
            yield bytes(chunk)
        lanes = self.lanes
        for windows in window_sets(lanes.data_bytes, lanes.count, lanes.window_bytes):
            yield await self._load_windows(windows, runtime)
            await self._send_windows(windows)
        yield _END

    @abstractmethod
    async def _load_windows(self, windows: list[range], runtime: Runtime) -> bytes:
        """Reads the windows for `_send_windows`, and returns their XXH3-128 digests, joined."""

    @abstractmethod
    async def _send_windows(self, windows: list[range]) -> None:
        """Sends each loaded window in its lane."""


class LaneReceiver(ABC):
    """Reads the main stream. A subclass stores the header and receives the windows.

    Attributes:
        num_bytes: size of the whole state, with the bytes in the lanes.

    Raises:
        DilocoError: ``MALFORMED`` for more than ``max_lanes`` lanes, or windows that are too large.
    """

    def __init__(self, lanes: pb.Lanes, max_lanes: int) -> None:
        if not (0 < lanes.count <= max_lanes and 0 < lanes.window_bytes <= _MAX_WINDOW_BYTES):
            raise malformed(f"a donor offers {lanes.count} lanes of {lanes.window_bytes} bytes")
        self.num_bytes = lanes.header_bytes + lanes.data_bytes
        self._lanes = lanes
        self._window_sets = window_sets(lanes.data_bytes, lanes.count, lanes.window_bytes)
        self._next_windows = next(self._window_sets, None)
        self._has_header = False
        self._unread = bytearray()

    async def take(self, _offset: int, data: bytes, runtime: Runtime) -> None:
        """Reads a chunk of the main stream, and receives the windows whose digests have arrived."""
        self._unread += data
        if not self._has_header:
            if (header := self._read(self._lanes.header_bytes)) is None:
                return
            await self._store_header(header, runtime)
            self._has_header = True
        while windows := self._next_windows:
            if (digests := self._read(DIGEST_BYTES * len(windows))) is None:
                return
            await self._receive_windows(windows, digests, runtime)
            self._next_windows = next(self._window_sets, None)
        if len(self._unread) >= DIGEST_BYTES:
            raise malformed("a donor sends more windows than it has announced")

    def _read(self, num_bytes: int) -> bytes | None:
        """Consumes bytes of the main stream, or returns None if not that many have arrived."""
        if len(self._unread) < num_bytes:
            return None
        data = bytes(self._unread[:num_bytes])
        del self._unread[:num_bytes]
        return data

    def _check_complete(self) -> None:
        """Raises ``TRUNCATED`` unless every window and the end byte have arrived."""
        if not self._has_header or self._next_windows or self._unread != _END:
            raise DilocoError(Reason.TRUNCATED, "the inner state ends before its last window")

    @abstractmethod
    async def _store_header(self, header: bytes, runtime: Runtime) -> None:
        """Allocates the tensors that the safetensors header describes."""

    @abstractmethod
    async def _receive_windows(
        self, windows: list[range], digests: bytes, runtime: Runtime
    ) -> None:
        """Receives each window from its lane, checks its digest, and writes it to the tensors."""


def _make_lane(link: LearnerLink, grant: Grant, lanes: pb.Lanes, window: range) -> Lane:
    incarnation = incarnation_to(grant.incarnation)
    return Lane(link.routes, link.name, incarnation, lanes, window.start)


class OutgoingInLane(LaneSender):
    """Sends one process's state in a lane, so that it stays inside a site.

    The main stream passes through the leader, which may be far away. A lane can pass through the
    site's relay instead.
    """

    def __init__(
        self, state: OutgoingTensors, link: LearnerLink, grant: Grant, donate: pb.Donate
    ) -> None:
        super().__init__(donate, max_lanes=1, window_bytes=WINDOW_BYTES)
        self._state = state
        self._link = link
        self._grant = grant
        self._chunks = state.chunks(link.runtime)
        self._unsent = bytearray()
        self._window = memoryview(b"")

    async def describe(self, runtime: Runtime, meter: ProgressMeter) -> types_pb2.Encoding:
        """Reads the safetensors header, fills in `lanes`, and describes the main stream."""
        length = await self._read_exactly(_LENGTH_BYTES)
        header = bytes(length + await self._read_exactly(int.from_bytes(length, "little")))
        self._set_header(header, self._state.num_bytes - len(header))
        return await super().describe(runtime, meter)

    async def _load_windows(self, windows: list[range], runtime: Runtime) -> bytes:
        self._window = memoryview(await self._read_exactly(len(windows[0])))
        return await runtime.offload(partial(xxhash.xxh3_128_digest, self._window))

    async def _send_windows(self, windows: list[range]) -> None:
        await _make_lane(self._link, self._grant, self.lanes, windows[0]).send(self._window)
        self._window = memoryview(b"")

    def discard(self) -> None:
        """Frees the tensors that have not been sent."""
        self._state.discard()

    async def _read_exactly(self, num_bytes: int) -> bytearray:
        """Returns the next bytes of the state's payload, and keeps the rest of the last chunk."""
        taken = self._unsent
        while len(taken) < num_bytes:
            if (chunk := await anext(self._chunks, None)) is None:
                raise DilocoError(Reason.RECOVERY_VOID, "the copy of the state was given up")
            taken += chunk
        self._unsent = taken[num_bytes:]
        del taken[num_bytes:]
        return taken


def without_lanes(header: pb.RecoverHeader) -> pb.RecoverHeader:
    """Returns the header for the same state as one payload, for `IncomingInLane`."""
    num_bytes = header.lanes.header_bytes + header.lanes.data_bytes
    encoding = types_pb2.Encoding(codec=header.encoding.codec, payload_bytes=num_bytes)
    return pb.RecoverHeader(encoding=encoding)


class IncomingInLane(LaneReceiver):
    """Receives a state from one lane, and passes its bytes to ``state`` as one payload.

    ``state`` must have been made for the header that `without_lanes` returns.
    """

    def __init__(self, state: Incoming, link: LearnerLink, grant: Grant, lanes: pb.Lanes) -> None:
        super().__init__(lanes, max_lanes=1)
        assert isinstance(state, IncomingTensors), "the header has no lanes"
        state.is_verified = True  # Each window has a digest, and the whole has none.
        self._state = state
        self._link = link
        self._grant = grant
        self._num_received = 0

    async def _store_header(self, header: bytes, runtime: Runtime) -> None:
        await self._add(header, runtime)

    async def _receive_windows(
        self, windows: list[range], digests: bytes, runtime: Runtime
    ) -> None:
        lane = _make_lane(self._link, self._grant, self._lanes, windows[0])
        await self._add(await lane.receive(len(windows[0]), digests), runtime)

    async def _add(self, data: bytes | memoryview, runtime: Runtime) -> None:
        await runtime.offload(partial(self._state.add, self._num_received, data))
        self._num_received += len(data)

    def finish(self) -> NotedTensors:
        """Returns the received tensors. Raises ``DilocoError`` if any bytes are missing."""
        self._check_complete()
        return self._state.finish()
