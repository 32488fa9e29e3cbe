"""The Own RPC of release 0.1.0, whose owners shards have replaced."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import owner_pb2 as pb
from decoupled_diloco.v1 import owner_pb2_grpc as rpc
from synchronizer_server.rpc.answers import Context, refuse


class OwnerService(rpc.OwnerServiceServicer):
    """Keeps an owner of that release waiting, so that its deployment goes on running."""

    async def Own(
        self, request_iterator: AsyncIterator[pb.OwnRequest], context: Context
    ) -> AsyncIterator[pb.OwnResponse]:
        """Refuses with a reason that an owner retries."""
        why = (
            "this synchronizer needs no owners; stop this one, and see docs/scale-out.md for shards"
        )
        yield await refuse(context, DilocoError(Reason.NOT_LEADING, why))
