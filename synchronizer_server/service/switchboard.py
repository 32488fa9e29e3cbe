"""Routes calls to the leader's services, or refuses them while this process does not lead."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.claims import Claim, claim_from
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import admin_pb2, admin_pb2_grpc, buffers_pb2, synchronizer_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.election.authentication import NONCE_BYTES, signed_status
from synchronizer_server.replication.leader import ReplicationLeader
from synchronizer_server.rpc.answers import Context, answer, refuse
from synchronizer_server.service.admin import AdminService
from synchronizer_server.service.synchronizer import SynchronizerService


@dataclass(slots=True, kw_only=True)
class Switchboard:
    """The handlers that this process currently routes calls to.

    Attributes:
        synchronizer: the leader's service; None while this process does not lead.
        admin: the leader's admin service; None likewise.
        replication: serves standbys; None if no standby is expected.
        not_leading: builds the error for calls that arrive while this process does not lead.
        follower_status: returns the status of a process that does not lead.
        promote: handles a forced promotion; None if this synchronizer has no peers.
        on_claim: receives a leadership claim that a peer relays.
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
    key: bytes = field(default=b"", repr=False)

    def lead(
        self,
        synchronizer: SynchronizerService,
        admin: AdminService,
        replication: ReplicationLeader | None,
    ) -> None:
        """Routes calls to the leader's services."""
        self.synchronizer, self.admin, self.replication = synchronizer, admin, replication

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


class SwitchedSynchronizer(synchronizer_pb2_grpc.SynchronizerServiceServicer):
    """The synchronizer service of a process that may lead or follow.

    Args:
        board: the current handlers.
    """

    def __init__(self, board: Switchboard) -> None:
        self._board = board

    async def _leader(self, context: Context) -> SynchronizerService:
        if self._board.synchronizer is None:
            await refuse(context, self._board.not_leading())
        return self._board.synchronizer

    async def Join(self, request: pb.JoinRequest, context: Context) -> pb.JoinResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).Join(request, context)

    async def Report(
        self, request_iterator: AsyncIterator[pb.ReportRequest], context: Context
    ) -> AsyncIterator[pb.ReportResponse]:
        """Forwards the call to the leader's service."""
        async for message in (await self._leader(context)).Report(request_iterator, context):
            yield message

    async def Push(
        self, request_iterator: AsyncIterator[pb.PushRequest], context: Context
    ) -> pb.PushResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).Push(request_iterator, context)

    async def Watch(
        self, request: pb.WatchRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Forwards the call to the leader's service."""
        async for message in (await self._leader(context)).Watch(request, context):
            yield message

    async def Recover(
        self, request_iterator: AsyncIterator[pb.RecoverRequest], context: Context
    ) -> AsyncIterator[pb.RecoverResponse]:
        """Forwards the call to the leader's service."""
        async for message in (await self._leader(context)).Recover(request_iterator, context):
            yield message

    async def LeaseData(
        self, request: pb.LeaseDataRequest, context: Context
    ) -> pb.LeaseDataResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).LeaseData(request, context)

    async def Leave(self, request: pb.LeaveRequest, context: Context) -> pb.LeaveResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).Leave(request, context)

    async def OfferBuffers(
        self, request_iterator: AsyncIterator[buffers_pb2.OfferBuffersRequest], context: Context
    ) -> buffers_pb2.OfferBuffersResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).OfferBuffers(request_iterator, context)

    async def FetchBuffers(
        self, request: buffers_pb2.FetchBuffersRequest, context: Context
    ) -> AsyncIterator[buffers_pb2.FetchBuffersResponse]:
        """Forwards the call to the leader's service."""
        async for message in (await self._leader(context)).FetchBuffers(request, context):
            yield message


class SwitchedAdmin(admin_pb2_grpc.AdminServiceServicer):
    """The admin service of a process that may lead or follow.

    Args:
        board: the current handlers.
    """

    def __init__(self, board: Switchboard) -> None:
        self._board = board

    async def _leader(self, context: Context) -> AdminService:
        if self._board.admin is None:
            await refuse(context, self._board.not_leading())
        return self._board.admin

    async def GetRun(
        self, request: admin_pb2.GetRunRequest, context: Context
    ) -> admin_pb2.GetRunResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).GetRun(request, context)

    async def GetStatus(
        self, request: admin_pb2.GetStatusRequest, context: Context
    ) -> admin_pb2.GetStatusResponse:
        """Passes on the caller's claim, then returns the status, signed if a nonce was sent."""
        board, nonce = self._board, request.nonce
        board.on_claim(claim_from(request.claim))
        if nonce and len(nonce) != NONCE_BYTES:
            await refuse(context, malformed(f"a nonce of {len(nonce)} bytes, not {NONCE_BYTES}"))
        if board.admin is None:
            status = board.follower_status()
        else:
            status = await board.admin.GetStatus(request, context)
        if nonce and board.key:
            return signed_status(status, board.key, nonce)
        return status

    async def SetQuorum(
        self, request: admin_pb2.SetQuorumRequest, context: Context
    ) -> admin_pb2.SetQuorumResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).SetQuorum(request, context)

    async def DrainLearner(
        self, request: admin_pb2.DrainLearnerRequest, context: Context
    ) -> admin_pb2.DrainLearnerResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).DrainLearner(request, context)

    async def TakeSnapshot(
        self, request: admin_pb2.TakeSnapshotRequest, context: Context
    ) -> admin_pb2.TakeSnapshotResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).TakeSnapshot(request, context)

    async def RollBackFragment(
        self, request: admin_pb2.RollBackFragmentRequest, context: Context
    ) -> admin_pb2.RollBackFragmentResponse:
        """Forwards the call to the leader's service."""
        return await (await self._leader(context)).RollBackFragment(request, context)

    async def Promote(
        self, request: admin_pb2.PromoteRequest, context: Context
    ) -> admin_pb2.PromoteResponse:
        """Handles a forced promotion, or forwards the call if this synchronizer has no peers."""
        promote = self._board.promote
        if promote is None:
            return await (await self._leader(context)).Promote(request, context)
        return await answer(context, promote(request))
