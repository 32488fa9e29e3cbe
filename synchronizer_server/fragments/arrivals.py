"""Receives payloads that travel apart from the header of their push.

The leader accepts the header and announces the payload. It then arrives on streams of its own: at a
shard as one range, and from an island in one part per rank. A payload counts only when every part
is there and matches its digest.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final

from decoupled_diloco.codecs import Payload, get_codec, join_payloads
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Vector
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import receive, resumption
from synchronizer_server.rpc.stripes import StripedPushes
from synchronizer_server.runner import Runner

_ARRIVED: Final = pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED)


class Arrival:
    """One announced payload.

    Args:
        key: its push.
        encoding: its encoding, which has passed `check_encoding`.
        on_progress: called with `num_received` after each chunk.

    Attributes:
        transfers: its parts. Each is answered once it is whole, or is no longer wanted.
        num_received: the bytes that have arrived, over all parts.
        ended: completes with None once all parts are there, or with the error that ended it.
        vector: its values, once a shard or a relay has validated them.
    """

    def __init__(
        self, key: PushKey, encoding: types_pb2.Encoding, on_progress: Callable[[int], None]
    ) -> None:
        self.key = key
        self.encoding = encoding
        self._on_progress = on_progress
        self.transfers = [PendingPush(key, x) for x in encoding.parts or [encoding]]
        self.num_received = 0
        self.ended: asyncio.Future[DilocoError | None] = asyncio.Future()
        self.vector: Vector | None = None
        self._received = [0] * len(self.transfers)
        self._payloads: dict[int, Payload] = {}

    async def take(self, runner: Runner) -> Payload:
        """Waits for all parts, and returns them as one payload. Raises DilocoError."""
        if (error := await self.ended) is not None:
            raise error
        sizes = [x.encoding.num_elements for x in self.transfers]
        parts = [(self._payloads.pop(i), size) for i, size in enumerate(sizes)]
        if len(parts) == 1:
            return parts[0][0]
        return await runner.submit(lambda: join_payloads(get_codec(self.encoding.codec), parts))

    def record_progress(self, part: int, num_bytes: int) -> None:
        """Records the bytes that one part has."""
        self.num_received += num_bytes - self._received[part]
        self._received[part] = num_bytes
        self._on_progress(self.num_received)

    def complete(self, part: int, payload: Payload) -> None:
        """Stores the verified payload of one part."""
        self._payloads[part] = payload
        self.transfers[part].settle(_ARRIVED)
        if len(self._payloads) == len(self.transfers):
            self.end(None)

    def end(self, error: DilocoError | None) -> None:
        """Answers the streams of all parts. The first outcome is kept."""
        for transfer in self.transfers:
            transfer.settle(_ARRIVED)
        if not self.ended.done():
            self.ended.set_result(error)


class Arrivals:
    """The payloads that a leader or a shard expects.

    Args:
        stripes: joins the extra connections of a stream.
    """

    def __init__(self, stripes: StripedPushes) -> None:
        self._stripes = stripes
        self._by_key: dict[PushKey, Arrival] = {}
        self._announced = asyncio.Event()

    def expect(
        self,
        key: PushKey,
        encoding: types_pb2.Encoding,
        on_progress: Callable[[int], None] = lambda _: None,
    ) -> Arrival:
        """Admits a payload; see `Arrival`. Follow it with `forget`."""
        arrival = self._by_key[key] = Arrival(key, encoding, on_progress)
        self._announced.set()
        self._announced = asyncio.Event()
        return arrival

    def forget(self, arrival: Arrival) -> None:
        """Ends a payload's streams, if it is still incomplete, and admits no others."""
        arrival.end(DilocoError(Reason.NOT_ASKED, "the push was left out"))
        if self._by_key.get(arrival.key) is arrival:
            del self._by_key[arrival.key]

    async def push(
        self,
        key: PushKey,
        header: pb.PushHeader,
        requests: AsyncIterator[pb.PushRequest],
        limit_s: float,
    ) -> pb.PushResponse:
        """Receives a range or a part. Only the stream of the header learns the push's outcome.

        Raises:
            DilocoError: NOT_ASKED if the leader does not announce it within ``limit_s`` seconds.
        """
        arrival = await self._wait_for(key, header, limit_s)
        part = header.part
        transfer = arrival.transfers[part]
        progressed = partial(arrival.record_progress, part)
        try:
            payload = await receive(transfer, header, requests, self._stripes, progressed)
            if payload is not None:
                arrival.complete(part, payload)
        except DilocoError as error:
            if error.reason is not Reason.OFFSET_MISMATCH:
                arrival.end(error)
        return _ARRIVED if transfer.answer.done() else resumption(transfer)

    async def _wait_for(self, key: PushKey, header: pb.PushHeader, limit_s: float) -> Arrival:
        """Waits until the leader announces the push, which may first wait for staging room."""
        try:
            async with asyncio.timeout(limit_s):
                while (arrival := self._by_key.get(key)) is None or not _has_part(arrival, header):
                    await self._announced.wait()
        except TimeoutError:
            raise DilocoError(Reason.NOT_ASKED, "the leader has announced no such push") from None
        return arrival


def _has_part(arrival: Arrival, header: pb.PushHeader) -> bool:
    transfers = arrival.transfers
    return header.part < len(transfers) and transfers[header.part].encoding == header.encoding
