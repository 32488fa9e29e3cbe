"""Routes calls to the leader's services, or refuses them while this process does not lead.

A gRPC server cannot change its services once it runs, so the process registers the two switched
services once. They refuse calls until `Switchboard.lead` installs a term's services, and again
after `follow`. A call that has begun keeps its term's service, whose engine ends it.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn

import grpc.aio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, shard_pb2_grpc, synchronizer_pb2_grpc
from decoupled_diloco.v1 import replication_pb2 as pb
from decoupled_diloco.v1 import replication_pb2_grpc as rpc
from synchronizer_server.election.authentication import NONCE_BYTES, signed_status
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.answers import Context, Rpc, answer, answers, refuse, unary
from synchronizer_server.rpc.convert import MAX_ID_CHARS
from synchronizer_server.rpc.limits import StreamLimits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.synchronizer import SynchronizerService

_NO_SHARD: Final = "this process is a synchronizer; give the address of `diloco-synchronizer shard`"


@dataclass(eq=False)
class ReplicationService(rpc.ReplicationServiceServicer):
    """Serves standbys while this process leads.

    Attributes:
        leader: returns the replication leader; None while this process does not lead.
        not_leading: builds the error for calls that arrive while it does not lead.
    """

    leader: Callable[[], ReplicationLeader | None]
    not_leading: Callable[[], DilocoError]

    async def Replicate(
        self, request_iterator: AsyncIterator[pb.ReplicateRequest], context: Context
    ) -> AsyncIterator[pb.ReplicateResponse]:
        """Serves one standby."""
        leader = self.leader()
        if leader is None:
            await refuse(context, self.not_leading())
        async for message in answers(context, leader.replicate(request_iterator)):
            yield message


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


@dataclass(slots=True, kw_only=True)
class Switchboard:
    """The handlers that this process currently routes calls to.

    Attributes:
        synchronizer: the leader's service; None while this process does not lead.
        admin: the leader's admin service; None likewise.
        replication: serves standbys; None if no standby is expected.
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
    follower_status: Callable[[], admin_pb2.GetStatusResponse] = admin_pb2.GetStatusResponse
    synchronizer: SynchronizerService | None = None
    admin: AdminService | None = None
    replication: ReplicationLeader | None = None
    promote: Callable[[admin_pb2.PromoteRequest], Awaitable[admin_pb2.PromoteResponse]] | None = (
        None
    )
    on_claim: Callable[[Claim], object] = lambda _: None
    on_waiting_learner: Callable[[str], None] = lambda _: None
    key: bytes = field(default=b"", repr=False)

    def lead(
        self,
        synchronizer: SynchronizerService,
        admin: AdminService,
        replication: ReplicationLeader | None,
    ) -> None:
        """Routes calls to the leader's services."""
        self.synchronizer = synchronizer
        self.admin = admin
        self.replication = replication

    def no_replication(self) -> DilocoError:
        """Returns the error for a standby that connects while replication is not served."""
        if self.synchronizer is None:
            return self.not_leading()
        return DilocoError(
            Reason.UNIMPLEMENTED,
            "this synchronizer has no peers; start it with --peers and --redis",
        )

    def status(self) -> admin_pb2.GetStatusResponse:
        """Returns the status of this process, as leader or as standby."""
        return self.follower_status() if self.admin is None else self.admin.status()

    def follow(self) -> None:
        """Stops routing to the leader's services. Callers get the `not_leading` error."""
        self.synchronizer = self.admin = self.replication = None


class _Switched:
    """Passes calls to the service that ``board`` currently holds in its attribute ``_ROLE``."""

    _ROLE: str

    def __init__(self, board: Switchboard) -> None:
        self._board = board

    async def _leading(self, name: str, context: Context) -> Any:  # noqa: ANN401 - any RPC
        """Returns a method of the leader's service, or refuses the call."""
        if (service := getattr(self._board, self._ROLE)) is None:
            await refuse(context, self._board.not_leading())
        return getattr(service, name)


def _forwarded(name: str) -> Rpc:
    """Returns a method that passes an RPC with one response to the leader's service."""

    async def forward(self: _Switched, request: object, context: Context) -> object:
        return await (await self._leading(name, context))(request, context)

    return forward


def _forwarded_stream(name: str) -> Rpc:
    """Like `_forwarded`, for a stream of responses."""

    async def forward(self: _Switched, request: object, context: Context) -> AsyncIterator[object]:
        async for message in (await self._leading(name, context))(request, context):
            yield message

    return forward


class SwitchedSynchronizer(_Switched, synchronizer_pb2_grpc.SynchronizerServiceServicer):
    """The synchronizer service of a process that may lead or follow."""

    _ROLE = "synchronizer"

    Join = _forwarded("Join")
    Report = _forwarded_stream("Report")
    Push = _forwarded("Push")
    Watch = _forwarded_stream("Watch")
    FetchRange = _forwarded_stream("FetchRange")
    OfferStripes = _forwarded("OfferStripes")
    OpenStripe = _forwarded_stream("OpenStripe")
    LendCut = _forwarded("LendCut")
    GetSeedProgress = _forwarded("GetSeedProgress")
    Recover = _forwarded_stream("Recover")
    LeaseData = _forwarded("LeaseData")
    Leave = _forwarded("Leave")
    OfferBuffers = _forwarded("OfferBuffers")
    FetchBuffers = _forwarded_stream("FetchBuffers")
    Relay = _forwarded_stream("Relay")


class SwitchedAdmin(_Switched, admin_pb2_grpc.AdminServiceServicer):
    """The admin service of a process that may lead or follow."""

    _ROLE = "admin"

    SetQuorum = _forwarded("SetQuorum")
    DrainLearner = _forwarded("DrainLearner")
    TakeSnapshot = _forwarded("TakeSnapshot")
    RollBackFragment = _forwarded("RollBackFragment")
    RecordEvaluation = _forwarded("RecordEvaluation")

    async def GetRun(
        self, request: admin_pb2.GetRunRequest, context: Context
    ) -> admin_pb2.GetRunResponse:
        """Notes which learner waits for a leader, and describes the run. A standby refuses."""
        board = self._board
        if name := request.waiting_learner_id:
            board.on_waiting_learner(name[:MAX_ID_CHARS])
        if board.admin is None:
            await refuse(context, board.not_leading())
        return await board.admin.GetRun(request, context)

    async def GetStatus(
        self, request: admin_pb2.GetStatusRequest, context: Context
    ) -> admin_pb2.GetStatusResponse:
        """Passes on the caller's claim, then returns the status, signed if a nonce was sent."""
        board = self._board
        nonce = request.nonce
        board.on_claim(claim_from(request.claim))
        if nonce and len(nonce) != NONCE_BYTES:
            await refuse(context, malformed(f"a nonce of {len(nonce)} bytes, not {NONCE_BYTES}"))
        if board.admin is None:
            try:
                status = board.follower_status()
            except DilocoError as error:
                await refuse(context, error)
        else:
            status = await board.admin.GetStatus(request, context)
        if nonce and board.key:
            return signed_status(status, board.key, nonce)
        return status

    async def Promote(
        self, request: admin_pb2.PromoteRequest, context: Context
    ) -> admin_pb2.PromoteResponse:
        """Handles a forced promotion, or forwards the call if this synchronizer has no peers."""
        if (promote := self._board.promote) is not None:
            return await answer(context, promote(request))
        if self._board.admin is None:
            await refuse(context, self._board.not_leading())
        return await self._board.admin.Promote(request, context)
