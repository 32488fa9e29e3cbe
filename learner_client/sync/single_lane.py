"""Lets one process send or receive optimizer state in a lane, so that it stays inside a site.

A recovery's main stream passes through the leader, which may be far away. A lane can pass through
the site's relay instead. This module converts between one process's payload and a lane's windows.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import xxhash

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from learner_client.checkpoint.transfer import Incoming, IncomingTensors, OutgoingTensors
from learner_client.core.progress import ProgressMeter
from learner_client.model.safetensors_io import NotedTensors
from learner_client.state.grants import Grant
from learner_client.sync.lane import WINDOW_BYTES, Lane, LaneReceiver, LaneSender
from learner_client.sync.link import LearnerLink
from learner_client.transport.runtime import Runtime

_LENGTH_BYTES: Final = 8
"""A safetensors payload begins with the length of its header."""


def _make_lane(link: LearnerLink, grant: Grant, lanes: pb.Lanes, window: range) -> Lane:
    incarnation = incarnation_to(grant.incarnation)
    return Lane(link.routes, link.identity.learner_id, incarnation, lanes, window.start)


class OutgoingInLane(LaneSender):
    """Sends a state that would otherwise travel on the recovery's main stream."""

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
