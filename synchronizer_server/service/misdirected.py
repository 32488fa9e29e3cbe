"""Explains to callers that a synchronizer takes no owners, and that it is not a shard."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final, NoReturn

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import owner_pb2, owner_pb2_grpc, shard_pb2_grpc
from synchronizer_server.compat.owners import owner_refusal
from synchronizer_server.rpc.answers import Context, refuse
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals

_NO_SHARD: Final = "this process is a synchronizer; give the address of `diloco-synchronizer shard`"


def add_misdirected(server: grpc.aio.Server, refusals: Refusals) -> None:
    """Adds the owners' and the shards' service to a synchronizer's server."""
    services = _Misdirected(StreamLimits(refusals))
    owner_pb2_grpc.add_OwnerServiceServicer_to_server(services, server)
    shard_pb2_grpc.add_ShardServiceServicer_to_server(services, server)


class _Misdirected(owner_pb2_grpc.OwnerServiceServicer, shard_pb2_grpc.ShardServiceServicer):
    def __init__(self, limits: StreamLimits) -> None:
        self._limits = limits

    async def Own(
        self, request_iterator: AsyncIterator[object], context: Context
    ) -> AsyncIterator[owner_pb2.OwnResponse]:
        yield owner_pb2.OwnResponse(challenge=owner_pb2.OwnerChallenge())
        await self._refuse(request_iterator, context, owner_refusal())

    async def Control(
        self, request_iterator: AsyncIterator[object], context: Context
    ) -> AsyncIterator[NoReturn]:
        yield await self.Write(request_iterator, context)

    async def Read(self, request: object, context: Context) -> AsyncIterator[NoReturn]:
        yield await refuse(context, DilocoError(Reason.CONFIG_CONFLICT, _NO_SHARD))

    async def Write(self, request_iterator: AsyncIterator[object], context: Context) -> NoReturn:
        error = DilocoError(Reason.CONFIG_CONFLICT, _NO_SHARD)
        await self._refuse(request_iterator, context, error)

    async def _refuse(
        self, requests: AsyncIterator[object], context: Context, error: DilocoError
    ) -> NoReturn:
        """Reads the first message before it refuses, or the caller could miss the status."""
        try:
            await self._limits.first("misdirected", requests)
        except Exception as invalid:
            await refuse(context, invalid)
        await refuse(context, error)
