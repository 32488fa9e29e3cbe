"""AdminService: the RPCs of operators and viewers."""

from __future__ import annotations

import asyncio
from functools import partial

from decoupled_diloco.compat.wire import negotiate
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.curves import curves_to
from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.rpc.tensor_lists import MAX_PLAIN_TENSORS, packed
from decoupled_diloco.rpc.wire import tensors_to
from decoupled_diloco.storage.store_format import export_names, unshared_parameters
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import admin_pb2_grpc as rpc
from synchronizer_server.leader import operators
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.frozen import list_unshared_digests
from synchronizer_server.leader.idempotency import IdempotentRequests
from synchronizer_server.leader.joining import JoinHandler
from synchronizer_server.leader.status import status_message
from synchronizer_server.rpc.answers import Context, refuse, unary
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.store.base import RunDescription

_NO_PEERS = (
    "this synchronizer has no peers: it is always the leader, so there is nothing to promote"
)


class AdminService(rpc.AdminServiceServicer):
    """Serves the run's settings and status, and operators' commands.

    Args:
        engine: the leader's engine.
        joins: holds the learners' labels and the run's origin.
    """

    def __init__(self, engine: Engine, joins: JoinHandler) -> None:
        self._engine = engine
        self._joins = joins
        self._listing_curves = asyncio.Lock()
        self._once = IdempotentRequests()
        self._listed: tuple[Layout | None, pb.GetRunResponse] = None, pb.GetRunResponse()

    @unary
    async def GetRun(self, request: pb.GetRunRequest) -> pb.GetRunResponse:
        """Returns the settings and the layout of the run."""
        protocol = negotiate(request, us="the synchronizer", them="the caller")
        engine = self._engine
        listing = await self._listing(is_full=request.lists_unshared)
        response = pb.GetRunResponse(
            settings=settings_to_proto(engine.deps.settings),
            seeded=engine.core.state.seeded,
            claim=engine.claim(),
            protocol_version=protocol,
            origin=self._joins.origin,
            shard_addresses=engine.fragments.addresses,
        )
        response.MergeFrom(listing)
        return response

    @unary
    async def GetStatus(self, request: pb.GetStatusRequest) -> pb.GetStatusResponse:
        """Returns the leader's current status."""
        status = self.status()
        if request.lists_curves:
            async with self._listing_curves:  # One thread at most competes with the event loop.
                curves = self._engine.curves.with_chronicle()
                status.curves.CopyFrom(await asyncio.to_thread(curves_to, curves))
        return status

    @unary
    async def SetQuorum(self, request: pb.SetQuorumRequest) -> pb.SetQuorumResponse:
        """Sets the minimum quorum."""
        return await self._once.do(partial(operators.set_quorum, self._engine), request)

    @unary
    async def DrainLearner(self, request: pb.DrainLearnerRequest) -> pb.DrainLearnerResponse:
        """Asks a learner to finish its step and leave."""
        return await self._once.do(partial(operators.drain_learner, self._engine), request)

    @unary
    async def TakeSnapshot(self, request: pb.TakeSnapshotRequest) -> pb.TakeSnapshotResponse:
        """Begins a snapshot of the fleet with the next round, and returns its name."""
        name = await self._engine.snapshots.take(check_id(request.request_id, "request_id"))
        return pb.TakeSnapshotResponse(snapshot_id=str(name))

    @unary
    async def RollBackFragment(
        self, request: pb.RollBackFragmentRequest
    ) -> pb.RollBackFragmentResponse:
        """Rolls one fragment back to its previous version."""
        return await self._once.do(partial(operators.roll_back, self._engine), request)

    async def Promote(self, request: pb.PromoteRequest, context: Context) -> pb.PromoteResponse:
        """Refuses the call: a synchronizer without peers is always the leader."""
        await refuse(context, DilocoError(Reason.LEADS_ALREADY, _NO_PEERS))

    @unary
    async def RecordEvaluation(
        self, request: pb.RecordEvaluationRequest
    ) -> pb.RecordEvaluationResponse:
        """Adds the figures of a published copy to the run's curves."""
        if self._engine.closed:  # A follower may own the store by now.
            raise self._engine.close_error
        return await self._engine.curves.record(request)

    def status(self) -> pb.GetStatusResponse:
        """Returns the leader's current status."""
        return status_message(self._engine, self._joins.labels, self._joins.releases)

    async def _listing(self, *, is_full: bool) -> pb.GetRunResponse:
        """Returns the lists of tensors. The usual one is kept, because every leader probe asks."""
        layout = self._engine.layout
        committer = self._engine.deps.committer
        if is_full:
            run = committer.store.read_run
            return await committer.store_runner.submit(lambda: _listing_of(layout, run() or {}))

        def usual() -> pb.GetRunResponse:
            if self._listed[0] is not layout:
                self._listed = layout, _listing_of(layout, {})
            return self._listed[1]

        if layout is None or self._listed[0] is layout or len(layout.tensors) <= MAX_PLAIN_TENSORS:
            return usual()
        return await committer.store_runner.submit(usual)


def _listing_of(layout: Layout | None, description: RunDescription) -> pb.GetRunResponse:
    listing = pb.GetRunResponse(
        tensors=tensors_to(layout.tensors) if layout is not None else [],
        layout_fingerprint=layout.fingerprint if layout is not None else "",
        unshared_parameters=unshared_parameters(description),
        unshared_digests=list_unshared_digests(description),
        export_names_json=export_names(description),
    )
    return packed(listing)
