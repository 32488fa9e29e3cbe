"""The gRPC health service, with a limit on the number of watches."""

from __future__ import annotations

from typing import Final

from grpc_health.v1 import health, health_pb2

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.rpc.answers import Context, refuse

MAX_WATCHES: Final = 64
"""Limit on all health watches together. Callers are anonymous, and each watch takes memory."""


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
