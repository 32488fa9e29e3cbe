"""Measures the cost of gRPC alone: holds the learners' streams and discards their bytes.

python -m benchmarks.harness.bare_synchronizer serve --address HOST:PORT; other flags are ignored.
"""

from __future__ import annotations

import asyncio
import sys

import grpc

from decoupled_diloco.rpc.channel import add_port, server_options, tune_allocator
from decoupled_diloco.rpc.event_loop import loop_factory
from decoupled_diloco.v1 import synchronizer_pb2 as pb


async def _join(*_: object) -> bytes:
    return b""


async def _report(_: object, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
    while await context.read() is not grpc.aio.EOF:
        pass


async def _watch(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> None:
    await context.write(pb.WatchResponse(caught_up=pb.CaughtUp()).SerializeToString())
    await asyncio.Event().wait()


async def _serve(address: str) -> None:
    methods = {
        "Join": grpc.unary_unary_rpc_method_handler(_join),
        "Report": grpc.stream_stream_rpc_method_handler(_report),
        "Watch": grpc.unary_stream_rpc_method_handler(_watch),
    }
    name = pb.DESCRIPTOR.services_by_name["SynchronizerService"].full_name
    handler = grpc.method_handlers_generic_handler(name, methods)
    server = grpc.aio.server(handlers=[handler], options=server_options())
    add_port(server, address)
    await server.start()
    await server.wait_for_termination()


if __name__ == "__main__":
    tune_allocator(one_heap=True)
    with asyncio.Runner(loop_factory=loop_factory()) as runner:
        runner.run(_serve(sys.argv[sys.argv.index("--address") + 1]))
