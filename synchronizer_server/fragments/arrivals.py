"""Receives payloads that travel apart from the header of their push.

The leader accepts the header and announces the payload. It then arrives on streams of its own: at a
shard as one range, and from an island in one part per rank. A payload counts only when every part
is there and matches its digest.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Final

from decoupled_diloco.codecs import Payload, get_codec, join_payloads
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Vector
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import shard_pb2, types_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import check_encoding, receive, resumption
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.rpc.limits import time_limit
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
        # The announcement may come late, because the push first waits for staging room.
        async with time_limit(limit_s, "the leader has announced no such push", Reason.NOT_ASKED):
            while (arrival := self._by_key.get(key)) is None or not _has_part(arrival, header):
                await self._announced.wait()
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


def _has_part(arrival: Arrival, header: pb.PushHeader) -> bool:
    transfers = arrival.transfers
    return header.part < len(transfers) and transfers[header.part].encoding == header.encoding


class Inbox:
    """One shard's ranges of the pushes in flight, by the number of the announcing command.

    Its methods raise MALFORMED for a command that does not fit the earlier ones.

    Args:
        merger: measures that shard's ranges.
        runner: runs tensor work.
    """

    def __init__(self, merger: Merger, settings: RunSettings, runner: Runner) -> None:
        self.merger = merger
        self.settings = settings
        self._runner = runner
        self._expected: dict[int, Arrival] = {}
        self._stripes = StripedPushes()
        self._arrivals = Arrivals(self._stripes)

    def close(self) -> None:
        """Ends the pushes in flight."""
        for number in list(self._expected):
            self.forget(number)

    def staged_bytes(self) -> dict[int, int]:
        """Returns the bytes that have arrived of each range that is not validated yet."""
        return {
            number: arrival.num_received
            for number, arrival in self._expected.items()
            if arrival.vector is None and arrival.num_received
        }

    def expect(
        self, number: int, order: shard_pb2.ExpectRange
    ) -> Awaitable[shard_pb2.ControlResponse]:
        """Admits a range. The result, or an error that rejects the push, follows its arrival."""
        if number in self._expected:
            raise malformed("the leader announced two ranges with the same number")
        fragment = order.fragment
        codec = self.settings.codec_up if order.global_step else FULL_CODEC
        check_encoding(order.encoding, codec, fragment, self.merger.num_elements(fragment))
        incarnation = incarnation_from(order.incarnation)
        key = PushKey(order.learner_id, incarnation, order.global_step, order.fragment)
        expected = self._expected[number] = self._arrivals.expect(key, order.encoding)
        return self._validate(expected)

    def valid(self, number: int) -> tuple[Arrival, Vector]:
        """Returns a validated range, which stays here until it is forgotten."""
        expected = self._expected.get(number)
        if expected is None or expected.vector is None:
            raise malformed("the leader accepted a range that has not been validated here")
        return expected, expected.vector

    def forget(self, number: int) -> None:
        """Frees a range, if it is here."""
        if number in self._expected:
            self._arrivals.forget(self._expected.pop(number))

    async def push(
        self,
        key: PushKey,
        header: pb.PushHeader,
        requests: AsyncIterator[pb.PushRequest],
    ) -> pb.PushResponse:
        """Receives a range, a part or a stripe. Only the leader reports the push's outcome.

        Raises:
            DilocoError: NOT_ASKED if the leader does not announce the range.
        """
        if header.kind == pb.PUSH_KIND_STRIPE:
            return await self._stripes.add(key, header, requests, self.settings.push_timeout_s)
        return await self._arrivals.push(key, header, requests, self.settings.push_timeout_s)

    async def _validate(self, expected: Arrival) -> shard_pb2.ControlResponse:
        payload = await expected.take(self._runner)
        key = expected.key
        codec = expected.encoding.codec
        if not key.global_step:
            decode = partial(self.merger.decode_seed, payload, key.fragment)
            expected.vector = await self._runner.submit(decode)
            return shard_pb2.ControlResponse()

        def measure() -> tuple[Vector, shard_pb2.Squares, bytes]:
            vector, squares = self.merger.measure(codec, payload, key.fragment)
            sample = self.merger.sample(vector, key.fragment)
            return vector, shard_pb2.Squares(values=squares.tobytes()), sample

        expected.vector, squares, sample = await self._runner.submit(measure)
        return shard_pb2.ControlResponse(squares=squares, sample=sample)
