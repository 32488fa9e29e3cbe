"""The doctor's RPCs. None of them changes a synchronizer's state."""

import itertools
import os
import queue
import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import grpc

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import ADMIN_DEADLINE_S, Address
from decoupled_diloco.rpc.tensor_lists import unpacked
from decoupled_diloco.rpc.wire import malformed, run_request
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.identity import STATUS_READERS
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from decoupled_diloco.v1.probe_pb2 import ProbeRequest, ProbeResponse
from decoupled_diloco.v1.probe_pb2_grpc import ProbeServiceStub
from decoupled_diloco.v1.types_pb2 import Chunk
from diloco_fleet.admin.status import Link

NUM_PINGS: Final = 7
MESSAGE_BYTES: Final = 256 << 10
MOST_BYTES: Final = 64 << 20
"""Maximum bytes sent in one bandwidth measurement."""


class Pings(NamedTuple):
    """The result of a series of pings.

    Attributes:
        round_trip_s: median round-trip time.
        offset_s: how far the other clock is ahead, by the fastest ping (Cristian's algorithm).
        uncertainty_s: half of that ping's round trip, which bounds the offset's error.
        answer: the last response, with the server's versions and the caller's identity.
    """

    round_trip_s: float
    offset_s: float
    uncertainty_s: float
    answer: ProbeResponse


@dataclass(frozen=True, slots=True)
class Client:
    """Client of one process. A failed RPC raises `DilocoError`.

    Each call opens its own connection, so that no measurement queues behind an earlier one.
    """

    address: Address
    security: Security

    def run(self) -> admin_pb2.GetRunResponse:
        """Returns the run's settings and layout. Only a leader answers."""
        request = run_request()
        with self._channel() as channel:
            return unpacked(AdminServiceStub(channel).GetRun(request, timeout=ADMIN_DEADLINE_S))

    def status(self) -> admin_pb2.GetStatusResponse:
        """Returns the status, which is empty if these credentials may not read it."""
        # A refused call would alert the hub's operators to a stolen credential.
        role = self.introduce().caller.partition("/")[0]
        if role and role not in STATUS_READERS:
            return admin_pb2.GetStatusResponse()
        request = admin_pb2.GetStatusRequest()
        with self._channel() as channel:
            return AdminServiceStub(channel).GetStatus(request, timeout=ADMIN_DEADLINE_S)

    def introduce(self) -> ProbeResponse:
        """Asks what the process is, and who we are to it. Without an answer, all is empty."""
        with suppress(DilocoError), self._probe(0.0) as (requests, answers):
            requests.put(ProbeRequest())
            return _next(answers)
        return ProbeResponse()

    def pings(self) -> Pings:
        """Measures round-trip time and clock offset with sequential pings."""
        samples = []
        with self._probe(ADMIN_DEADLINE_S) as (requests, answers):
            for _ in range(NUM_PINGS):
                sent_at = time.time()
                began = time.perf_counter()
                requests.put(ProbeRequest())
                answer = _next(answers)
                took_s = time.perf_counter() - began
                samples.append((took_s, answer.unix_seconds - sent_at - took_s / 2))
        fastest_s, offset_s = min(samples)
        median_s = statistics.median(took_s for took_s, _ in samples)
        return Pings(median_s, offset_s, fastest_s / 2, answer)

    def bytes_per_s(self, seconds: float, *, up: bool) -> float:
        """Throughput of one stream, over ``seconds`` or `MOST_BYTES`, whichever ends first.

        A lower bound: only bytes that have arrived count, and slow start is part of the time.
        """
        request = ProbeRequest(wanted_bytes=MESSAGE_BYTES)
        if up:
            request = ProbeRequest(chunk=Chunk(data=os.urandom(MESSAGE_BYTES)))
        num_messages = MOST_BYTES // MESSAGE_BYTES
        num_bytes = 0
        with self._probe(seconds) as (requests, answers):
            began = time.perf_counter()
            for _ in range(num_messages):
                requests.put(request)
            for _ in range(num_messages):
                padding = _next(answers).padding
                num_bytes += MESSAGE_BYTES if up else len(padding)
                if (took_s := time.perf_counter() - began) >= seconds:
                    break
        return num_bytes / took_s

    @contextmanager
    def _probe(
        self, seconds: float
    ) -> Iterator[tuple[queue.SimpleQueue[ProbeRequest | None], Iterator[ProbeResponse]]]:
        """Opens a probe stream and awaits one answer, so that the handshake is not measured."""
        requests: queue.SimpleQueue[ProbeRequest | None] = queue.SimpleQueue()
        outgoing = itertools.chain([ProbeRequest()], iter(requests.get, None))
        with self._channel() as channel:
            answers = ProbeServiceStub(channel).Probe(outgoing, timeout=seconds + ADMIN_DEADLINE_S)
            try:
                _next(answers)
                yield requests, answers
            finally:
                answers.cancel()
                requests.put(None)

    @contextmanager
    def _channel(self) -> Iterator[grpc.Channel]:
        with Link(str(self.address), self.security, "doctor") as link:
            try:
                yield link.channel
            except grpc.RpcError as error:
                raise link.explain(error) from error


def _next(answers: Iterator[ProbeResponse]) -> ProbeResponse:
    if (answer := next(answers, None)) is None:
        raise malformed("a probe that was not answered")
    return answer
