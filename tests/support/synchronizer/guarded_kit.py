"""A servicer of a test behind a guard, over gRPC on loopback."""

# ruff: noqa: N802 - method names are those of the protos
import contextlib
import time
from collections.abc import AsyncIterator
from typing import Any

import grpc

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.rpc.channel import add_port, open_channel, server_options
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc, types_pb2
from synchronizer_server.rpc.answers import refuse
from synchronizer_server.rpc.guard import Guard
from synchronizer_server.rpc.limits import PeerBounds, PeerLimits
from synchronizer_server.rpc.refusals import Refusals
from tests.support.synchronizer.access_kit import by_agent


class Servicer(synchronizer_pb2_grpc.SynchronizerServiceServicer):
    """Takes pushes, and sends without end."""

    def __init__(self) -> None:
        self.num_messages = 0
        self.num_sent = 0
        self.num_sending = self.most_sending = 0

    async def Push(self, requests: AsyncIterator[pb.PushRequest], context: Any) -> pb.PushResponse:
        await self._read(requests, context)
        return pb.PushResponse()

    async def _read(self, requests: AsyncIterator[Any], context: Any) -> None:
        try:
            async for _ in requests:
                self.num_messages += 1
        except DilocoError as error:
            await refuse(context, error)

    async def Watch(self, request: pb.WatchRequest, context: Any) -> AsyncIterator[Any]:
        chunk = types_pb2.Chunk(data=bytes(1 << 20))
        self.num_sending += 1
        self.most_sending = max(self.most_sending, self.num_sending)
        try:
            while True:
                yield pb.WatchResponse(chunk=chunk)
                self.num_sent += 1
        finally:
            self.num_sending -= 1

    async def Report(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        await self._read(requests, context)
        yield pb.ReportResponse()

    async def Recover(self, requests: AsyncIterator[Any], context: Any) -> AsyncIterator[Any]:
        await self._read(requests, context)
        async for message in self.Watch(pb.WatchRequest(), context):
            yield pb.RecoverResponse(chunk=message.chunk)


class Guarded:
    """A servicer behind a guard."""

    def __init__(self, bounds: PeerBounds) -> None:
        self.servicer, self.refusals = Servicer(), Refusals()
        self.limits = PeerLimits(bounds, time.monotonic)

    async def start(self) -> None:
        guard = Guard(by_agent, self.limits, self.refusals)
        self._server = grpc.aio.server(options=server_options(), interceptors=[guard])
        synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(self.servicer, self._server)
        port = add_port(self._server, "127.0.0.1:0")
        await self._server.start()
        self.channel = open_channel(f"127.0.0.1:{port}", "learner/a")
        self.stub = synchronizer_pb2_grpc.SynchronizerServiceStub(self.channel)

    async def stop(self) -> None:
        await self.channel.close()
        await self._server.stop(0)


@contextlib.asynccontextmanager
async def guarded(**bounds: Any) -> AsyncIterator[Guarded]:
    served = Guarded(PeerBounds(**bounds))
    await served.start()
    try:
        yield served
    finally:
        await served.stop()
