"""Whether a synchronizer serves, told to whoever asks; so many may go on listening."""

from __future__ import annotations

from typing import Final

from grpc_health.v1 import health, health_pb2

from decoupled_diloco.errors import DilocoError, Reason
from synchronizer_server.rpc.answers import Context, refuse

MAX_WATCHES: Final = 64
"""Watches of health of all together: nobody says who he is here, and each is kept in memory."""


class BoundedHealth(health.aio.HealthServicer):
    """The health service of gRPC, with a bound on its watches."""

    def __init__(self) -> None:
        super().__init__()
        self._num_watches = 0

    async def Watch(self, request: health_pb2.HealthCheckRequest, context: Context) -> None:
        """Tells the status of a service, and each change of it."""
        if self._num_watches >= MAX_WATCHES:
            error = DilocoError(
                Reason.TOO_MANY_STREAMS,
                f"{MAX_WATCHES} watches of health are open, as many as there may be; use Check, or "
                "close some",
            )
            await refuse(context, error)
        self._num_watches += 1
        try:
            await super().Watch(request, context)
        finally:
            self._num_watches -= 1
