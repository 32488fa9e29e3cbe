"""Tells the services which term to serve, or why this process does not lead.

A gRPC server cannot change its services once it runs, so the process registers them once, and each
call asks the switchboard. Calls are refused until `Switchboard.lead`, and again after `follow`. A
call that has begun keeps its term's engine, which ends it.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final, NoReturn

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import replication_pb2_grpc as rpc
from decoupled_diloco.v1 import shard_pb2_grpc
from decoupled_diloco.v1.admin_pb2 import GetStatusResponse, PromoteRequest, PromoteResponse
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.joining import JoinHandler
from synchronizer_server.leader.operators import IdempotentRequests
from synchronizer_server.leader.status import status_message
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.answers import Context, refuse, streaming, unary
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals

_NO_SHARD: Final = "this process is a synchronizer; give the address of `diloco-synchronizer shard`"


@dataclass(eq=False)
class ReplicationService(rpc.ReplicationServiceServicer):
    """Serves standbys while this process leads.

    Attributes:
        leader: returns the replication leader, or raises why there is none.
    """

    leader: Callable[[], ReplicationLeader]

    @streaming
    def Replicate(
        self, requests: AsyncIterator[pb.ReplicateRequest]
    ) -> AsyncIterator[pb.ReplicateResponse]:
        """Serves one standby."""
        return self.leader().replicate(requests)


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

    @unary
    async def Write(self, requests: AsyncIterator[object]) -> NoReturn:
        """Reads the first message before it refuses, or the caller could miss the status."""
        await self._limits.first("misdirected", requests)
        raise DilocoError(Reason.CONFIG_CONFLICT, _NO_SHARD)


@dataclass(eq=False)
class Leading:
    """What the services need of one term.

    Attributes:
        joins: handles Join and Leave.
        once: the operators' commands that this term has carried out.
    """

    engine: Engine
    joins: JoinHandler
    once: IdempotentRequests = field(default_factory=IdempotentRequests)

    def status(self) -> GetStatusResponse:
        """Returns the leader's current status."""
        return status_message(self.engine)


@dataclass(slots=True, kw_only=True)
class Switchboard:
    """The current role of this process, as its services see it.

    Attributes:
        leading: the term that is served; None while this process does not lead.
        not_leading: builds the error for calls that arrive while this process does not lead.
        follower_status: returns the status of a process that does not lead. It raises STARTING if
            that process has no peers, and so no status yet.
        promote: handles a forced promotion; None if this synchronizer has no peers.
        on_claim: receives a leadership claim that a peer relays.
        on_waiting_learner: receives the name of each learner that asks for a working leader.
        key: signs the status for peers; empty if there are none.
    """

    not_leading: Callable[[], DilocoError] = lambda: DilocoError(
        Reason.STARTING, "the synchronizer is starting; try again"
    )
    follower_status: Callable[[], GetStatusResponse] = GetStatusResponse
    leading: Leading | None = None
    promote: Callable[[PromoteRequest], Awaitable[PromoteResponse]] | None = None
    on_claim: Callable[[Claim], object] = lambda _: None
    on_waiting_learner: Callable[[str], None] = lambda _: None
    key: bytes = field(default=b"", repr=False)

    def lead(self, leading: Leading) -> None:
        """Routes calls to a term's engine."""
        self.leading = leading

    def require_leading(self) -> Leading:
        """Returns the term that is served, or raises the `not_leading` error."""
        if self.leading is None:
            raise self.not_leading()
        return self.leading

    def replication(self) -> ReplicationLeader:
        """Returns what serves standbys. Raises UNIMPLEMENTED without peers, or `not_leading`."""
        if (replicas := self.require_leading().engine.replicas) is None:
            raise DilocoError(
                Reason.UNIMPLEMENTED,
                "this synchronizer has no peers; start it with --peers and --redis",
            )
        return replicas.leader

    def status(self) -> GetStatusResponse:
        """Returns the status of this process, as leader or as standby."""
        return self.follower_status() if self.leading is None else self.leading.status()

    def follow(self) -> None:
        """Stops routing to the term's engine. Callers get the `not_leading` error."""
        self.leading = None
