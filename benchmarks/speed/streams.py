"""Ways to get bytes into another process: raw TCP, a bare gRPC stream, a push as it ships."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Final

import grpc

from benchmarks.harness.process import spawned
from decoupled_diloco.codecs import Stager, iter_chunks, payload_digest
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import add_port, open_channel, server_options, tune_allocator
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc, types_pb2
from learner_client.sync.push_messages import send
from learner_client.transport import GrpcTransport

_HOST: Final = "127.0.0.1"


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """One repeat: GB/s, processor seconds per GB, resident MiB of both ends afterwards."""

    rate: float
    sender_cpu: float
    receiver_cpu: float
    memory_mb: float


@dataclass(frozen=True, slots=True)
class Sender:
    """Sends one payload in each way, and waits until the receiver has it in one buffer."""

    payload: bytes
    pipe: Connection
    connection: socket.socket
    channel: grpc.aio.Channel
    transport: GrpcTransport

    async def tcp(self) -> None:
        """Over a blocking socket."""
        self.connection.sendall(self.payload)
        self.connection.recv(1)

    async def bare(self) -> None:
        """In chunks over gRPC, without protobuf or checksum."""
        call = self.channel.stream_unary("/bare/Take")()
        for chunk in iter_chunks(self.payload):
            await call.write(bytes(chunk))
        await call.done_writing()
        await call

    async def push(self) -> None:
        """As a learner does."""
        digest = payload_digest(self.payload, PROTOCOL_VERSION)
        encoding = types_pb2.Encoding(payload_bytes=len(self.payload), digest=digest)
        await send(self.transport, pb.PushHeader(encoding=encoding), self.payload, 0)

    async def measure(self, way: Callable[[], Awaitable[None]], times: int) -> Sample:
        """Sends the payload so many times."""
        gigabytes = times * len(self.payload) / 1e9
        far_before, _ = self._far_usage()
        near_before, began = time.process_time(), time.perf_counter()
        for _ in range(times):
            await way()
        seconds = time.perf_counter() - began
        (near, near_mb), (far, far_mb) = _usage(), self._far_usage()
        return Sample(
            rate=gigabytes / seconds,
            sender_cpu=(near - near_before) / gigabytes,
            receiver_cpu=(far - far_before) / gigabytes,
            memory_mb=near_mb + far_mb,
        )

    def _far_usage(self) -> tuple[float, float]:
        self.pipe.send(None)
        return self.pipe.recv()


@asynccontextmanager
async def open_sender(num_bytes: int) -> AsyncIterator[Sender]:
    """Starts a receiving process for payloads of this size, and connects to it."""
    with spawned(_receive, num_bytes) as pipe:
        tcp, address = pipe.recv()
        async with open_channel(address, "bulk") as bare, aclosing(GrpcTransport(address)) as ours:
            with socket.create_connection(tcp) as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                yield Sender(os.urandom(num_bytes), pipe, connection, bare, ours)


def _usage() -> tuple[float, float]:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return time.process_time(), pages * os.sysconf("SC_PAGE_SIZE") / 2**20


class _Staging(synchronizer_pb2_grpc.SynchronizerServiceServicer):
    async def Push(self, requests: AsyncIterator[pb.PushRequest], _: object) -> pb.PushResponse:  # noqa: N802
        encoding = (await anext(requests)).header.encoding
        stager = Stager(encoding.payload_bytes, encoding.digest, encoding.payload_bytes)
        async for request in requests:
            stager.add(request.chunk.offset_bytes, request.chunk.data)
        stager.finish()
        return pb.PushResponse(outcome=pb.PUSH_OUTCOME_ACCEPTED)


def _receive(pipe: Connection, num_bytes: int) -> None:
    tune_allocator()
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(pipe, memoryview(bytearray(num_bytes))))


async def _serve(pipe: Connection, buffer: memoryview) -> None:
    async def take(chunks: AsyncIterator[bytes], _: object) -> bytes:
        at = 0
        async for chunk in chunks:
            buffer[at : at + len(chunk)] = chunk
            at += len(chunk)
        return b"."

    methods = {"Take": grpc.stream_unary_rpc_method_handler(take)}
    bare = grpc.method_handlers_generic_handler("bare", methods)
    server = grpc.aio.server(handlers=[bare], options=server_options())
    synchronizer_pb2_grpc.add_SynchronizerServiceServicer_to_server(_Staging(), server)
    port = add_port(server, f"{_HOST}:0")
    await server.start()
    listener = socket.create_server((_HOST, 0))
    threading.Thread(target=_take_tcp, args=(listener, buffer), daemon=True).start()
    pipe.send((listener.getsockname(), f"{_HOST}:{port}"))
    while True:
        await asyncio.to_thread(pipe.recv)
        pipe.send(_usage())


def _take_tcp(listener: socket.socket, buffer: memoryview) -> None:
    connection, _ = listener.accept()
    at = 0
    while received := connection.recv_into(buffer[at:]):
        at = (at + received) % len(buffer)
        if at == 0:
            connection.sendall(b".")
