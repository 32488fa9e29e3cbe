"""Simulated links have a bandwidth in each direction, and keepalives end calls on silent ones."""

import asyncio
import random

import grpc
import pytest

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as services
from tests.simulation.harness.loop import Process
from tests.simulation.harness.rpc import Rpc, Server
from tests.support.scripted.environment import InstantNetwork, run_in_virtual_time


class Ticker(services.SynchronizerServiceServicer):
    """Sends 100 bytes of tensors every second, or as fast as the link allows."""

    async def Watch(self, request, context):  # noqa: N802
        while True:
            await asyncio.sleep(1.0)
            yield pb.WatchResponse(chunk={"data": bytes(100)})


def serve() -> Rpc:
    scheduler = asyncio.get_running_loop().scheduler
    rpc = Rpc(InstantNetwork(scheduler, random.Random(0)))
    process = Process(scheduler, "hub")
    process.start()
    rpc.servers["hub"] = server = Server(process.loop)
    services.add_SynchronizerServiceServicer_to_server(Ticker(), server)
    return rpc


def watch(rpc: Rpc, purpose: str = "bulk"):
    stub = services.SynchronizerServiceStub(rpc.open_channel("hub:1", purpose))
    return stub.Watch(pb.WatchRequest())


async def read_to_the_end(call) -> tuple[int, float]:
    """Returns how many messages arrive, and the seconds until the call fails."""
    clock = asyncio.get_running_loop().time
    began_at = clock()
    count = 0
    while True:
        try:
            await call.read()
        except grpc.aio.AioRpcError:
            return count, round(clock() - began_at)
        count += 1


@pytest.mark.parametrize(
    ("direction", "expected_s"), [(("hub", "script"), [3, 5]), (("script", "hub"), [1, 1])]
)
def test_streams_share_the_bandwidth_of_their_direction(direction, expected_s):
    async def main():
        rpc = serve()
        rpc.network.links[direction].bytes_per_s = 50.0
        times = []
        for call in [watch(rpc), watch(rpc)]:
            await call.read()
            times.append(asyncio.get_running_loop().time())
        return times

    assert run_in_virtual_time(main()) == pytest.approx(expected_s)


@pytest.mark.parametrize(
    ("direction", "purpose", "expected"),
    [
        (("hub", "script"), "control", (0, 15)),
        (("hub", "script"), "bulk", (0, 65)),
        (("script", "hub"), "bulk", (65, 65)),
    ],
)
def test_a_silent_direction_breaks_open_calls_at_their_keepalive_and_allows_no_new_one(
    direction, purpose, expected
):
    async def main():
        rpc = serve()
        call = watch(rpc, purpose)
        await asyncio.sleep(0.5)
        rpc.silence(*direction)
        return await read_to_the_end(call), await read_to_the_end(watch(rpc))

    assert run_in_virtual_time(main()) == (expected, (0, 5))
