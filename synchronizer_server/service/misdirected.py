"""Explains to callers that a synchronizer is not a shard."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final, NoReturn

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.v1 import shard_pb2_grpc
from synchronizer_server.rpc.answers import Context, refuse
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals

_NO_SHARD: Final = "this process is a synchronizer; give the address of `diloco-synchronizer shard`"


def add_misdirected(server: grpc.aio.Server, refusals: Refusals) -> None:
    """Adds the shards' service to a synchronizer's server."""
    shard_pb2_grpc.add_ShardServiceServicer_to_server(_Misdirected(StreamLimits(refusals)), server)


class _Misdirected(shard_pb2_grpc.ShardServiceServicer):
    def __init__(self, limits: StreamLimits) -> None:
        self._limits = limits

    async def Control(
        self, request_iterator: AsyncIterator[object], context: Context
    ) -> AsyncIterator[NoReturn]:
        yield await self.Write(request_iterator, context)

    async def Read(self, request: object, context: Context) -> AsyncIterator[NoReturn]:
        yield await refuse(context, DilocoError(Reason.CONFIG_CONFLICT, _NO_SHARD))

    async def Write(self, request_iterator: AsyncIterator[object], context: Context) -> NoReturn:
        """Reads the first message before it refuses, or the caller could miss the status."""
        try:
            await self._limits.first("misdirected", request_iterator)
        except Exception as invalid:
            await refuse(context, invalid)
        await refuse(context, DilocoError(Reason.CONFIG_CONFLICT, _NO_SHARD))
