"""The health service, which needs no identity."""

import asyncio
import contextlib

import grpc.aio
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from decoupled_diloco.errors import Reason
from decoupled_diloco.rpc.channel import add_port
from synchronizer_server.service.health import MAX_WATCHES, BoundedHealth
from tests.support.synchronizer.fake_learner import PATIENCE_S, refusal


@pytest.mark.asyncio
async def test_health_watches_are_limited_and_check_still_works() -> None:
    server = grpc.aio.server()
    health_pb2_grpc.add_HealthServicer_to_server(BoundedHealth(), server)
    port = add_port(server, "127.0.0.1:0")
    await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        stub = health_pb2_grpc.HealthStub(channel)
        request = health_pb2.HealthCheckRequest()
        watches = [stub.Watch(request) for _ in range(MAX_WATCHES)]
        for watch in watches:
            assert (await watch.read()).status == health_pb2.HealthCheckResponse.SERVING
        error = await refusal(stub.Watch(request).read())
        assert error.reason is Reason.TOO_MANY_STREAMS
        assert (await stub.Check(request)).status == health_pb2.HealthCheckResponse.SERVING
        watches[0].cancel()
        again = None
        async with asyncio.timeout(PATIENCE_S):
            while again is None:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    again = await stub.Watch(request).read()
    await server.stop(0)
