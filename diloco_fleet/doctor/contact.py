"""Contacts a fleet's processes, and checks addresses, TLS credentials and versions.

None of these RPCs changes a synchronizer's state.
"""

import itertools
import os
import queue
import socket
import statistics
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Final, NamedTuple

import grpc

from decoupled_diloco.compat.wire import TOO_OLD_REMEDY, is_older
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import ours
from decoupled_diloco.rpc.channel import (
    ADMIN_DEADLINE_S,
    NO_TUNNEL,
    Address,
    is_loopback,
    parse_address,
)
from decoupled_diloco.rpc.tensor_lists import unpacked
from decoupled_diloco.rpc.wire import malformed, run_request
from decoupled_diloco.security.credentials import Security
from decoupled_diloco.security.handshake import TIMEOUT_S
from decoupled_diloco.security.identity import STATUS_READERS, Role
from decoupled_diloco.telemetry.metrics import version
from decoupled_diloco.v1 import admin_pb2
from decoupled_diloco.v1.admin_pb2 import GetRunResponse
from decoupled_diloco.v1.admin_pb2_grpc import AdminServiceStub
from decoupled_diloco.v1.probe_pb2 import ProbeRequest, ProbeResponse
from decoupled_diloco.v1.probe_pb2_grpc import ProbeServiceStub
from decoupled_diloco.v1.types_pb2 import Chunk
from diloco_fleet.admin.status import REFUSALS, Link
from diloco_fleet.doctor.findings import Check, Finding, failed

_NOT_LEADING: Final = frozenset({Reason.NOT_LEADING, Reason.STARTING, Reason.DRAINING})
_MATCH_SECURITY: Final = (
    "connect as the fleet does: with a certificate or token that it accepts (see `diloco certs "
    "--help`), or with --insecure if it uses plaintext"
)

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


@dataclass(frozen=True, slots=True)
class Leader:
    """The leader's client, its description of the run, and the others that answered."""

    client: Client
    run: GetRunResponse
    standbys: tuple[Client, ...] = ()


def find_leader(
    addresses: Sequence[str], security: Security
) -> tuple[Leader | None, list[Finding]]:
    """Queries all addresses concurrently. If one leads, the other failures become warnings."""
    clients = [Client(parse_address(x), security) for x in addresses]
    with ThreadPoolExecutor(len(clients)) as pool:
        asked = list(pool.map(_ask, clients))
    findings = [finding for _, finding in asked]
    leader = max((x for x, _ in asked if x), key=lambda x: x.run.claim.term, default=None)
    if leader is not None:
        pairs = zip(clients, asked, strict=True)
        standbys = tuple(x for x, (leads, found) in pairs if not leads and not found.reason)
        findings = [x.warn(x.remedy) if x.reason else x for x in findings]
        return replace(leader, standbys=standbys), findings
    if not any(x.reason for x in findings):
        remedy = "give the addresses of all synchronizers; during a failover, try again"
        findings.append(Finding(Check.ADDRESS, "no leader found").fail(Reason.NOT_LEADING, remedy))
    return None, findings


def _ask(client: Client) -> tuple[Leader | None, Finding]:
    try:
        run = client.run()
    except DilocoError as error:
        if error.reason is Reason.UNIMPLEMENTED and client.introduce().is_shard:
            found = Finding(Check.ADDRESS, f"{client.address} is a shard, not a synchronizer")
            remedy = "give the addresses of the leader and the standby, which name their shards"
            return None, found.fail(Reason.CONFIG_INVALID, remedy)
        return None, explain(client, error, expected="a synchronizer")
    detail = f"{client.address} leads run {run.settings.run_id} in term {run.claim.term}"
    return Leader(client, run), Finding(Check.ADDRESS, detail)


def explain(client: Client, error: DilocoError, *, expected: str) -> Finding:
    """Finds the cause of a failed call; ``expected`` names the process that should answer."""
    address = client.address
    if error.reason in _NOT_LEADING:
        return Finding(Check.ADDRESS, f"{address} answers but is not the leader")
    if error.reason is Reason.PROTOCOL_MISMATCH:
        return failed(Check.VERSIONS, error, "install the fleet's release")
    if error.reason in {*REFUSALS, Reason.CONFIG_CONFLICT}:
        return failed(Check.TLS, error, _MATCH_SECURITY)
    if error.details.get("cause") == NO_TUNNEL:  # A direct connection would say nothing of that.
        return failed(Check.ADDRESS, error, "ask the proxy's administrator")
    # gRPC reports all of the following as UNAVAILABLE.
    try:
        socket.create_connection(address, TIMEOUT_S).close()
    except socket.gaierror, UnicodeError:
        what = "the name does not resolve"
        remedy = "check its spelling, and this machine's DNS"
    except ConnectionRefusedError:
        what = "nothing listens there"
        remedy = "check the port, and that the process runs and listens beyond 127.0.0.1"
    except OSError as cause:
        what = f"no connection ({cause})"
        remedy = "check routes, firewalls and network policies"
    else:
        what = f"accepts connections but does not answer as {expected} ({error.message})"
        remedy = "give the gRPC port, not that of the status page; a proxy must pass HTTP/2"
    return Finding(Check.ADDRESS, f"{address}: {what}").fail(Reason.UNAVAILABLE, remedy)


def check_certificates(security: Security, now: datetime) -> Iterator[Finding]:
    """Certificates of this machine that are not valid at ``now`` (UTC), or not for long.

    These are only warnings, because the handshake shows whether a certificate is accepted.
    """
    material = security.material
    for subject, valid in material.validities.items() if material else ():
        period = f"from {valid.not_before:%F %R} to {valid.not_after:%F %R} UTC"
        found = Finding(Check.TLS, f"{subject} certificate is valid {period}")
        if now < valid.not_before:
            yield found.warn("set the clock of this machine, or of the one that issued it")
        elif now >= valid.warn_at:
            yield found.warn("renew it and replace the file; nothing needs a restart")


def check_protection(client: Client, caller: str, role: Role) -> Finding:
    """Checks the security of a working connection. ``caller`` is our identity, if known."""
    if not client.security.is_tls:
        if is_loopback(client.address):
            return Finding(Check.TLS, "plaintext within this machine")
        found = Finding(Check.TLS, "plaintext between machines: no encryption or authentication")
        return found.warn("make certificates with `diloco certs fleet`, and drop --insecure")
    found = Finding(Check.TLS, f"encrypted; authenticated as {caller or 'a known peer'}")
    if caller and not caller.startswith(f"{role}/"):
        return found.warn(f"a {role} needs a certificate or token of that role: check with it")
    return found


def check_versions(run: GetRunResponse, theirs: ProbeResponse | None) -> Finding:
    """Compares protocol and release; ``theirs`` is None where no ping was answered."""
    protocol = run.protocol_version
    here = f"diloco {version()}"
    there = f"diloco {theirs.release}" if theirs else "not known"
    both = f"{here} on both sides" if here == there else f"here {here}; there {there}"
    values: dict[str, float | str] = {"protocol": protocol, "here": here, "there": there}
    found = Finding(Check.VERSIONS, f"protocol {protocol}; {both}", values)
    if theirs and is_older(theirs.release):
        return found.fail(Reason.PROTOCOL_MISMATCH, TOO_OLD_REMEDY)
    if protocol < ours().newest:
        return found.warn("they work together, but upgrade the synchronizer")
    if theirs and here != there:
        return found.warn("they work together; for exact replays, install the same everywhere")
    return found
