"""gRPC's standard services: health, with a limit on the number of watches, and reflection."""

import contextlib
from collections.abc import AsyncIterator, Iterable
from typing import Final

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health, health_pb2
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.rpc.access import REFLECTION_SERVICES
from synchronizer_server.rpc.answers import Context, refuse

MAX_WATCHES: Final = 64
"""Limit on all health watches together. Callers are anonymous, and each watch takes memory."""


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

    async def reflect(
        requests: AsyncIterator[ServerReflectionRequest], context: Context
    ) -> AsyncIterator[ServerReflectionResponse]:
        try:
            async for response in servicer.ServerReflectionInfo(requests, context):
                yield response
        except Exception as error:
            await refuse(context, error)

    handler = grpc.stream_stream_rpc_method_handler(
        reflect, ServerReflectionRequest.FromString, ServerReflectionResponse.SerializeToString
    )
    server.add_generic_rpc_handlers(
        [
            grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": handler})
            for name in REFLECTION_SERVICES
        ]
    )


class BoundedHealth(health.aio.HealthServicer):
    """The health service of gRPC, with a bound on its watches."""

    def __init__(self) -> None:
        super().__init__()
        self._num_watches = 0

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Context) -> None:
        """Streams the status of a service, and every change of it."""
        if self._num_watches >= MAX_WATCHES:
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{MAX_WATCHES} health watches are open, which is the limit; use Check, or "
                "close some",
            )
            await refuse(context, error)
        self._num_watches += 1
        try:
            await super().Watch(request, context)
        finally:
            self._num_watches -= 1
