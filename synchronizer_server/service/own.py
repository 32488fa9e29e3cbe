"""The Own RPC: the leader's end of an owner's stream."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

from decoupled_diloco.v1 import owner_pb2 as pb
from decoupled_diloco.v1 import owner_pb2_grpc as rpc
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.owner_streams import Requests, serve_owner
from synchronizer_server.rpc.answers import Context, refuse


class OwnerService(rpc.OwnerServiceServicer):
    """Serves owners while this process leads.

    Args:
        engine: returns the engine, or raises if this process is not the leader.
        key: the run's key, which owners must hold; empty if owners are not accepted.
    """

    def __init__(self, engine: Callable[[], Engine], key: bytes) -> None:
        self._engine = engine
        self._key = key

    async def Own(
        self, request_iterator: Requests, context: Context
    ) -> AsyncIterator[pb.OwnResponse]:
        """Serves one owner."""
        try:
            async with aclosing(
                serve_owner(self._engine(), self._key, request_iterator)
            ) as messages:
                async for message in messages:
                    yield message
        except Exception as error:
            await refuse(context, error)
