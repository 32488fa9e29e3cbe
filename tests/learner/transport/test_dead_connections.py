"""Keepalive notices a dead path behind a TCP proxy, and spares a link that is only saturated."""

import asyncio
import contextlib
import time

import grpc.aio
import pytest

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc import channel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from diloco_fleet.chaos.network import proxy
from diloco_fleet.chaos.network.proxy import Proxies
from learner_client.transport.grpc import GrpcTransport
from tests.support.messages import raises

pytestmark = pytest.mark.asyncio

CHUNK = bytes(1 << 20)


class Service(rpc.SynchronizerServiceServicer):
    """Answers each stream at once and keeps it open."""

    def __init__(self, num_chunks):
        self.num_chunks = num_chunks

    async def Report(self, request_iterator, context):  # noqa: N802
        yield pb.ReportResponse()
        await asyncio.Event().wait()

    async def Watch(self, request, context):  # noqa: N802
        yield pb.WatchResponse()
        for _ in range(self.num_chunks):
            yield pb.WatchResponse(chunk={"data": CHUNK})
        await asyncio.Event().wait()

    async def Push(self, request_iterator, context):  # noqa: N802
        return pb.PushResponse(
            staged_bytes=sum([len(x.chunk.data) async for x in request_iterator])
        )


async def silence():
    await asyncio.Event().wait()
    yield


@contextlib.asynccontextmanager
async def connected(num_chunks=0):
    """Yields a link, a transport over it, and its open report and watch streams."""
    server = grpc.aio.server(options=channel.server_options())
    rpc.add_SynchronizerServiceServicer_to_server(Service(num_chunks), server)
    port = channel.add_port(server, "127.0.0.1:0")
    await server.start()
    try:
        with Proxies() as proxies:
            link = proxies.link("learner", f"127.0.0.1:{port}")
            async with (
                contextlib.aclosing(GrpcTransport(link.address)) as transport,
                contextlib.aclosing(transport.report(silence())) as reports,
                contextlib.aclosing(transport.watch(pb.WatchRequest())) as updates,
            ):
                await anext(reports)
                yield link, transport, reports, updates
    finally:
        await server.stop(0)


async def seconds_to_notice_a_black_hole():
    async with connected() as (link, transport, reports, updates):
        await anext(updates)
        link.silence()
        began = time.monotonic()
        with raises(Reason.UNAVAILABLE, "keepalive") as caught:
            await asyncio.wait_for(anext(reports), 40)
        seconds = time.monotonic() - began
        assert caught.value.reason is Reason.UNAVAILABLE
        link.heal()
        before = link.num_accepted
        async with contextlib.aclosing(transport.watch(pb.WatchRequest())) as again:
            await anext(again)
        assert link.num_accepted > before, "the bulk connection is not trusted any more"
        return seconds


async def test_a_dead_control_connection_is_noticed_and_replaces_the_bulk_one(monkeypatch):
    monkeypatch.setattr(channel, "KEEPALIVE_INTERVAL_S", 0.5)
    monkeypatch.setattr(channel, "KEEPALIVE_TIMEOUT_S", 1.5)
    assert await seconds_to_notice_a_black_hole() < channel.BULK_PING_TIMEOUT_S / 2


async def test_payloads_survive_a_link_that_takes_no_bytes_for_a_while(monkeypatch):
    """TCP's limit for acknowledgements also ends a connection whose window stays full."""
    monkeypatch.setattr(channel, "TCP_TIMEOUT_S", 0.3)
    monkeypatch.setattr(proxy, "BUFFER_BYTES", 1)
    num_chunks = 8

    async def push():
        for _ in range(num_chunks):
            yield pb.PushRequest(chunk={"data": CHUNK})

    async with connected(num_chunks) as (link, transport, _, updates):
        await anext(updates)
        link.silence()
        asyncio.get_running_loop().call_later(1.5, link.heal)
        assert (await transport.push(push())).staged_bytes == num_chunks * len(CHUNK)
        assert [(await anext(updates)).chunk.data for _ in range(num_chunks)] == num_chunks * [
            CHUNK
        ]
        assert link.num_accepted == 2


@pytest.mark.release
async def test_a_black_hole_is_noticed_within_the_documented_time():
    assert await seconds_to_notice_a_black_hole() < 15 + 2


@pytest.mark.release
async def test_reports_survive_a_queue_of_seven_seconds():
    async with connected() as (link, _, reports, _):
        link.delay(3.5)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(reports), 20)


@pytest.mark.release
async def test_no_connection_breaks_on_a_link_that_is_saturated_both_ways():
    """At 2 Mbit/s, the transfers take 34 s, and a ping waits up to 17 s behind 4 MiB."""
    num_chunks = 8

    async def push():
        for _ in range(num_chunks):
            yield pb.PushRequest(chunk={"data": CHUNK})

    async def receive(updates):
        return [await anext(updates) for _ in range(1 + num_chunks)]

    async with connected(num_chunks) as (link, transport, reports, updates):
        link.limit(250_000)
        control = asyncio.ensure_future(anext(reports))
        try:
            pushed, _ = await asyncio.gather(transport.push(push()), receive(updates))
            assert pushed.staged_bytes == num_chunks * len(CHUNK)
            assert not control.done()
            assert link.num_accepted == 2
        finally:
            control.cancel()
            await asyncio.gather(control, return_exceptions=True)
