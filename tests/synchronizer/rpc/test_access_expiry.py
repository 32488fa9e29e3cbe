"""A peer's open streams end when its certificate expires."""

import asyncio
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import grpc.aio
import pytest

from benchmarks.harness.polling import until
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.channel import add_port, error_from_rpc, open_channel
from decoupled_diloco.security.identity import Identity, Proof, Role
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.rpc.guard import Guard
from synchronizer_server.rpc.limits import PeerBounds, PeerLimits
from synchronizer_server.rpc.refusals import Refusals
from tests.support.synchronizer.access_kit import as_, drained
from tests.support.synchronizer.fake_learner import (
    ACCEPTED,
    PATIENCE_S,
    FakeLearner,
    chunk_at,
    make_settings,
    refusal,
    serving,
)
from tests.support.synchronizer.vectors import vector_for
from tests.support.tls_files import Authority

pytestmark = pytest.mark.asyncio

AHEAD = timedelta(days=6)
"""Certificates of the tests are for five days."""


async def ending(call: grpc.aio.UnaryStreamCall) -> DilocoError:
    """The error with which a stream ends."""
    try:
        async with asyncio.timeout(PATIENCE_S):
            await drained(call)
    except grpc.aio.AioRpcError as error:
        return error_from_rpc(error)
    raise AssertionError("a plain end")


async def test_streams_end_at_expiry_and_resume_with_a_newer_certificate(
    tmp_path: Path,
) -> None:
    authority = Authority(tmp_path)
    async with serving(
        settings=make_settings(num_learners=1), security=authority.server(days=20.0)
    ) as fleet:
        learner = FakeLearner(as_(fleet, "old", authority.security(Role.LEARNER, "a")), "a")
        await learner.join()
        await learner.open()
        await learner.seed()
        await until(lambda: fleet.engine.core.state.seeded)
        watch = learner.fleet.stub.Watch(
            pb.WatchRequest(watcher_id="a", incarnation=learner.incarnation)
        )
        assert (await watch.read()).WhichOneof("kind") == "header"
        await learner.step()
        await learner.expect("pull")
        fleet.guard.now = lambda: datetime.now(UTC) + AHEAD
        await learner.send_report(heartbeat=pb.Heartbeat())
        error = await learner.end()
        assert error is not None
        assert error.reason is Reason.CERTIFICATE_EXPIRED
        assert error.entry.status == "UNAUTHENTICATED"
        # Nothing new goes over the connection that is still there.
        goodbye = pb.LeaveRequest(learner_id="a", incarnation=learner.incarnation)
        error = await refusal(learner.fleet.stub.Leave(goodbye))
        assert error.reason is Reason.CERTIFICATE_EXPIRED
        learner.fleet = as_(fleet, "new", authority.security(Role.LEARNER, "a", days=20.0))
        await learner.open()
        await learner.step()
        pull = await learner.expect("pull")
        assert (await learner.push(pull)).outcome == ACCEPTED
        assert (await ending(watch)).reason is Reason.CERTIFICATE_EXPIRED
        assert fleet.refusals.calls["Report", "CERTIFICATE_EXPIRED"] == 1
        assert fleet.refusals.calls["Watch", "CERTIFICATE_EXPIRED"] == 1


async def test_idle_stream_ends_when_its_certificate_expires(
    tmp_path: Path,
) -> None:
    authority = Authority(tmp_path)
    async with serving(security=authority.server()) as fleet:
        called = as_(fleet, "test", authority.security(Role.VIEWER, "eve"))
        # An instant before the end, as the synchronizer sees it.
        pair = authority.security(Role.VIEWER, "eve").material
        assert pair is not None
        assert pair.certificate is not None
        before = pair.certificate.not_after - datetime.now(UTC) - timedelta(seconds=2)
        fleet.guard.now = lambda: datetime.now(UTC) + before
        watch = called.stub.Watch(pb.WatchRequest(watcher_id="eve"))
        assert (await ending(watch)).reason is Reason.CERTIFICATE_EXPIRED


async def test_a_stream_is_refused_once_though_both_of_its_directions_notice() -> None:
    """The reader detects the expiry first, while a response may still be in flight."""
    ends = datetime.now(UTC) + timedelta(days=1)
    peer = Identity(Role.LEARNER, "a", Proof.CERTIFICATE, ends)
    refusals = Refusals()
    guard = Guard(lambda _: peer, PeerLimits(PeerBounds(), time.monotonic), refusals)

    async def serve(requests: AsyncIterator[bytes], _: object) -> AsyncIterator[bytes]:
        try:
            async for _ in requests:
                guard.now = lambda: ends + AHEAD
        except DilocoError:
            yield b"another word"

    handler = grpc.stream_stream_rpc_method_handler(serve, lambda data: pb.ReportRequest())
    server = grpc.aio.server(interceptors=[guard])
    service, method = "decoupled_diloco.v1.SynchronizerService", "Report"
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(service, {method: handler})]
    )
    port = add_port(server, "127.0.0.1:0")
    await server.start()
    async with open_channel(f"127.0.0.1:{port}", "test") as channel:
        call = channel.stream_stream(f"/{service}/{method}")(iter([b"", b""]))
        assert (await ending(call)).reason is Reason.CERTIFICATE_EXPIRED
    await server.stop(0)
    assert refusals.calls == {("Report", "CERTIFICATE_EXPIRED"): 1}


async def test_a_push_that_began_in_time_is_taken(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    async with serving(
        settings=make_settings(num_learners=1), security=authority.server()
    ) as fleet:
        learner = FakeLearner(as_(fleet, "a", authority.security(Role.LEARNER, "a")), "a")
        await learner.join()
        await learner.open()
        await learner.seed()
        await until(lambda: fleet.engine.core.state.seeded)
        await learner.step()
        pull = await learner.expect("pull")
        vector = vector_for(pull.fragment, learner.num_elements(pull.fragment), 1)
        payload = learner.encode(vector)
        call = learner.fleet.stub.Push()
        await call.write(pb.PushRequest(header=learner.header_for(pull, payload)))
        await until(lambda: fleet.engine.pending_pushes.staged_bytes)
        fleet.guard.now = lambda: datetime.now(UTC) + AHEAD
        await call.write(chunk_at(payload, 0, len(payload)))
        await call.done_writing()
        assert (await asyncio.wait_for(call, PATIENCE_S)).outcome == ACCEPTED
