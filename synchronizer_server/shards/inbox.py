"""Receives and validates the ranges that a leader announces to a shard or to a relay."""

from collections.abc import AsyncIterator, Awaitable
from functools import partial

from decoupled_diloco.kernels import Doubles, Vector
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import shard_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.arrivals import Arrival, Arrivals
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.staging import check_encoding
from synchronizer_server.fragments.updates import FULL_CODEC
from synchronizer_server.rpc.stripes import StripedPushes
from synchronizer_server.runner import Runner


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

    def expect(self, number: int, order: pb.ExpectRange) -> Awaitable[pb.ControlResponse]:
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
        header: synchronizer_pb2.PushHeader,
        requests: AsyncIterator[synchronizer_pb2.PushRequest],
    ) -> synchronizer_pb2.PushResponse:
        """Receives a range, a part or a stripe. Only the leader reports the push's outcome.

        Raises:
            DilocoError: NOT_ASKED if the leader does not announce the range.
        """
        if header.kind == synchronizer_pb2.PUSH_KIND_STRIPE:
            return await self._stripes.add(key, header, requests, self.settings.push_timeout_s)
        return await self._arrivals.push(key, header, requests, self.settings.push_timeout_s)

    async def _validate(self, expected: Arrival) -> pb.ControlResponse:
        payload = await expected.take(self._runner)
        key = expected.key
        codec = expected.encoding.codec
        if not key.global_step:
            decode = partial(self.merger.decode_seed, payload, key.fragment)
            expected.vector = await self._runner.submit(decode)
            return pb.ControlResponse()

        def measure() -> tuple[Vector, Doubles, bytes]:
            vector, squares = self.merger.measure(codec, payload, key.fragment)
            return vector, squares, self.merger.sample(vector, key.fragment)

        expected.vector, squares, sample = await self._runner.submit(measure)
        return pb.ControlResponse(squares=pb.Squares(values=squares.tobytes()), sample=sample)
