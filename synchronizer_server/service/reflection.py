"""gRPC server reflection, so that clients such as ``grpcurl`` need no proto files."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Iterable

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from synchronizer_server.rpc.access import REFLECTION_SERVICES
from synchronizer_server.rpc.answers import Context, answers


class _PoolWithMethods:
    """Wraps the default descriptor pool, which cannot find a file by the name of a method."""

    def __getattr__(self, name: str) -> object:
        return getattr(descriptor_pool.Default(), name)

    def FindFileContainingSymbol(self, symbol: str) -> FileDescriptor:
        pool = descriptor_pool.Default()
        with contextlib.suppress(KeyError):
            symbol = pool.FindMethodByName(symbol).containing_service.full_name
        return pool.FindFileContainingSymbol(symbol)


def add_reflection(server: grpc.aio.Server, services: Iterable[str]) -> None:
    """Adds reflection to a server. It lists ``services``, which are full service names.

    The library implements only v1alpha. The messages of v1 are identical on the wire, so one
    handler serves both versions.
    """
    servicer = reflection.aio.ReflectionServicer(services, _PoolWithMethods())

    def reflect(
        requests: AsyncIterator[ServerReflectionRequest], context: Context
    ) -> AsyncIterator[ServerReflectionResponse]:
        return answers(context, servicer.ServerReflectionInfo(requests, context))

    handler = grpc.stream_stream_rpc_method_handler(
        reflect, ServerReflectionRequest.FromString, ServerReflectionResponse.SerializeToString
    )
    server.add_generic_rpc_handlers(
        [
            grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler})
            for name in REFLECTION_SERVICES
        ]
    )
