"""The Probe RPC: pings and padding for `diloco doctor`. It has no access to the engine."""

import os
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import wall
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1 import probe_pb2 as pb
from decoupled_diloco.v1 import probe_pb2_grpc as rpc
from synchronizer_server.rpc.answers import Context, refuse
from synchronizer_server.rpc.guard import Identify
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals

PEER_STREAMS: Final = 8
TOTAL_STREAMS: Final = 64

WINDOW_S: Final = 60.0
PEER_BYTES: Final = 512 << 20
TOTAL_BYTES: Final = 2048 << 20
"""Padding per window, both directions together.

Excess is refused rather than delayed, because a delay would look like a slow link.
"""


@dataclass(eq=False)
class ProbeService(rpc.ProbeServiceServicer):
    """Serves probes, under limits that are separate from those of pushes and watches.

    Attributes:
        identify: identifies the caller. In plaintext, each host counts as one peer.
        clock: monotonic seconds.
        is_shard: whether this process is a shard.
    """

    identify: Identify
    refusals: Refusals
    clock: Callable[[], float] = time.monotonic
    is_shard: bool = False

    def __post_init__(self) -> None:
        self._streams = StreamLimits(self.refusals)
        self._spent: Counter[str] = Counter()
        self._window_ends = self.clock()

    async def Probe(
        self, request_iterator: AsyncIterator[pb.ProbeRequest], context: Context
    ) -> AsyncIterator[pb.ProbeResponse]:
        """Answers each request with a pong or with padding."""
        streams = self._streams
        try:
            caller = str(self.identify(context) or "")
            peer = caller or context.peer().rpartition(":")[0]
            with (
                streams.hold("probe", peer, PEER_STREAMS),
                streams.hold("probe", "all peers", TOTAL_STREAMS),
            ):
                # A probe never pauses, so every message gets the timeout of a first message.
                while (request := await streams.first("probe", request_iterator)) is not None:
                    is_ping = request.WhichOneof("kind") is None
                    yield self._pong(caller) if is_ping else self._pad(request, peer)
        except Exception as error:
            await refuse(context, error)

    @cached_property
    def _padding(self) -> bytes:
        return os.urandom(CHUNK_BYTES)

    def _pad(self, request: pb.ProbeRequest, peer: str) -> pb.ProbeResponse:
        wanted = request.wanted_bytes
        if wanted > CHUNK_BYTES:
            raise DilocoError(
                Reason.OVERSIZED, f"{wanted} bytes were requested; the limit is {CHUNK_BYTES}"
            )
        self._spend(peer, wanted + request.ByteSize())
        return pb.ProbeResponse(padding=self._padding[:wanted])

    def _spend(self, peer: str, num_bytes: int) -> None:
        """Charges bytes to a peer. Raises OUT_OF_MEMORY_BUDGET beyond its budget or the total."""
        if (now := self.clock()) >= self._window_ends:
            self._spent.clear()
            self._window_ends = now + WINDOW_S
        if num_bytes > min(PEER_BYTES - self._spent[peer], TOTAL_BYTES - self._spent.total()):
            why = f"probes have used their share of the link; try again in {WINDOW_S:g} s"
            error = DilocoError(Reason.OUT_OF_MEMORY_BUDGET, why)
            raise self.refusals.refused("Probe", error, peer)
        self._spent[peer] += num_bytes

    def _pong(self, caller: str) -> pb.ProbeResponse:
        return pb.ProbeResponse(
            unix_seconds=wall(),
            release=version(),
            caller=caller,
            is_shard=self.is_shard,
        )
