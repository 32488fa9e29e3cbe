"""Lets one process send or receive optimizer state in a lane, so that it stays inside a site.

A recovery's own stream passes through the leader, which may be far away. A lane can pass through
the site's relay instead. The lane carries the tensors' bytes, one window per call. The recovery's
own stream carries only the safetensors header, the digest of each window, and a last byte. Two
islands use the same format with several lanes.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Iterator
from functools import partial
from typing import Final

import xxhash

from decoupled_diloco.codecs import iter_chunks
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import INNER_STATE_CODEC, incarnation_to, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.checkpoint.transfer import Incoming, IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.model.safetensors_io import NotedTensors
from learner_client.state.grants import Grant
from learner_client.sync.lane import DIGEST_BYTES, END, MAX_WINDOW_BYTES, Lane
from learner_client.sync.link import LearnerLink
from learner_client.transport.runtime import Runtime

WINDOW_BYTES: Final = 16 << 20

_LENGTH_BYTES: Final = 8
"""A safetensors payload begins with the length of its header."""


def _make_lane(link: LearnerLink, grant: Grant, lanes: pb.Lanes, number: int) -> Lane:
    """Returns the call for window ``number``. Without an address, it goes through the leader."""
    hello = pb.RecoverHello(
        learner_id=link.identity.learner_id,
        incarnation=incarnation_to(grant.incarnation),
        window=pb.Window(key=lanes.key, number=number),
    )
    return Lane(link.routes, lanes.shard_addresses[0] if lanes.shard_addresses else "", hello)


def _window_sizes(lanes: pb.Lanes) -> Iterator[int]:
    starts = range(0, lanes.data_bytes, lanes.window_bytes)
    return (min(lanes.window_bytes, lanes.data_bytes - start) for start in starts)


class OutgoingInLane(OutgoingTensors):
    """Sends a state that would otherwise travel on the recovery's own stream."""

    lanes: pb.Lanes

    def __init__(
        self, state: OutgoingTensors, link: LearnerLink, grant: Grant, donate: pb.Donate
    ) -> None:
        self._state = state
        self._link = link
        self._grant = grant
        self._chunks = state.chunks(link.runtime)
        self._unsent = bytearray()
        self._header = b""
        self.lanes = pb.Lanes(
            key=secrets.token_bytes(16),
            count=1,
            window_bytes=WINDOW_BYTES,
            shard_addresses=donate.shard_addresses,
        )

    async def describe(self, _runtime: Runtime, _meter: ProgressMeter) -> types_pb2.Encoding:
        """Reads the safetensors header, fills in `lanes`, and describes the recovery's stream."""
        length = await self._read_exactly(_LENGTH_BYTES)
        self._header = bytes(length + await self._read_exactly(int.from_bytes(length, "little")))
        lanes = self.lanes
        lanes.header_bytes = len(self._header)
        lanes.data_bytes = self._state.num_bytes - lanes.header_bytes
        num_windows = -(-lanes.data_bytes // lanes.window_bytes)
        self.num_bytes = lanes.header_bytes + DIGEST_BYTES * num_windows + len(END)
        return types_pb2.Encoding(codec=INNER_STATE_CODEC, payload_bytes=self.num_bytes)

    async def chunks(self, runtime: Runtime) -> AsyncIterator[bytes]:
        """Yields the recovery's own stream, and sends each window after yielding its digest."""
        for chunk in iter_chunks(self._header):
            yield bytes(chunk)
        for number, size in enumerate(_window_sizes(self.lanes)):
            window = memoryview(await self._read_exactly(size))
            yield await runtime.offload(partial(xxhash.xxh3_128_digest, window))
            await _make_lane(self._link, self._grant, self.lanes, number).send(window)
        yield END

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


class IncomingInLane:
    """Receives a state from one lane, and passes its bytes to ``state`` as one payload.

    ``state`` must have been made for the header that `without_lanes` returns.

    Raises:
        DilocoError: MALFORMED for more lanes, or windows that are too large.
    """

    def __init__(self, state: Incoming, link: LearnerLink, grant: Grant, lanes: pb.Lanes) -> None:
        if lanes.count != 1 or not 0 < lanes.window_bytes <= MAX_WINDOW_BYTES:
            raise malformed(f"a donor offers {lanes.count} lanes of {lanes.window_bytes} bytes")
        assert isinstance(state, IncomingTensors), "the header has no lanes"
        state.is_verified = True  # Each window has a digest, and the whole has none.
        self._state = state
        self._link = link
        self._grant = grant
        self._lanes = lanes
        self.num_bytes = state.num_bytes
        self._windows = enumerate(_window_sizes(lanes))
        self._num_received = 0
        self._unread = b""

    async def take(self, _offset: int, data: bytes, runtime: Runtime) -> None:
        """Takes the next chunk of the recovery's own stream, and each window that it announces."""
        if (missing_header_bytes := self._lanes.header_bytes - self._num_received) > 0:
            await self._add(data[:missing_header_bytes], runtime)
            data = data[missing_header_bytes:]
        self._unread += data
        # The stream's last byte is shorter than a digest, and so stays unread.
        while len(self._unread) >= DIGEST_BYTES:
            digest = self._unread[:DIGEST_BYTES]
            self._unread = self._unread[DIGEST_BYTES:]
            if (window := next(self._windows, None)) is None:
                raise malformed("a donor sends more windows than it has announced")
            number, num_bytes = window
            lane = _make_lane(self._link, self._grant, self._lanes, number)
            await self._add(await lane.receive(num_bytes, digest), runtime)

    async def _add(self, data: bytes | memoryview, runtime: Runtime) -> None:
        await runtime.offload(partial(self._state.add, self._num_received, data))
        self._num_received += len(data)

    def finish(self) -> NotedTensors:
        """Returns the received tensors. Raises ``DilocoError`` if any bytes are missing."""
        return self._state.finish()
