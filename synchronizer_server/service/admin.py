"""AdminService: the RPCs of operators and viewers."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from google.protobuf.message import Message

from decoupled_diloco.compat.wire import negotiate
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.claims import claim_from
from decoupled_diloco.rpc.settings_proto import settings_to_proto
from decoupled_diloco.rpc.tensor_lists import MAX_PLAIN_TENSORS, packed
from decoupled_diloco.rpc.wire import curves_to, malformed, tensors_to
from decoupled_diloco.storage.store_format import export_names, unshared_parameters
from decoupled_diloco.v1 import admin_pb2 as pb
from decoupled_diloco.v1 import admin_pb2_grpc as rpc
from synchronizer_server.election.authentication import NONCE_BYTES, signed_status
from synchronizer_server.leader import operators
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.frozen import list_unshared_digests
from synchronizer_server.leader.operators import Command
from synchronizer_server.rpc.answers import Rpc, unary
from synchronizer_server.rpc.convert import MAX_ID_CHARS, check_id
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.store.base import RunDescription

_NO_PEERS = (
    "this synchronizer has no peers: it is always the leader, so there is nothing to promote"
)


def _once(command: Callable[[Engine, Any], Coroutine[Any, Any, Message]]) -> Rpc:
    """Returns the RPC of an operator's command, which a repeated request does not run again."""

    async def serve(service: AdminService, request: Command) -> Message:
        leading = service._board.require_leading()
        return await leading.once.do(partial(command, leading.engine), request)

    return unary(serve)


class AdminService(rpc.AdminServiceServicer):
    """Serves the run's settings and status, and operators' commands.

    A process that does not lead answers only `GetStatus` and `Promote`.
    """

    def __init__(self, board: Switchboard) -> None:
        self._board = board
        self._listing_curves = asyncio.Lock()
        self._listed: tuple[Layout | None, pb.GetRunResponse] = None, pb.GetRunResponse()

    @unary
    async def GetRun(self, request: pb.GetRunRequest) -> pb.GetRunResponse:
        """Notes which learner waits for a leader, and returns the run's settings and layout."""
        if name := request.waiting_learner_id:
            self._board.on_waiting_learner(name[:MAX_ID_CHARS])
        engine = self._board.require_leading().engine
        protocol = negotiate(request, us="the synchronizer", them="the caller")
        listing = await self._listing(engine, is_full=request.lists_unshared)
        response = pb.GetRunResponse(
            settings=settings_to_proto(engine.settings),
            seeded=engine.state.seeded,
            claim=engine.claim.to_proto(),
            protocol_version=protocol,
            origin=engine.origin,
            shard_addresses=engine.fragments.addresses,
        )
        response.MergeFrom(listing)
        return response

    @unary
    async def GetStatus(self, request: pb.GetStatusRequest) -> pb.GetStatusResponse:
        """Passes on the caller's claim, then returns the status, signed if a nonce was sent."""
        board = self._board
        nonce = request.nonce
        board.on_claim(claim_from(request.claim))
        if nonce and len(nonce) != NONCE_BYTES:
            raise malformed(f"a nonce of {len(nonce)} bytes, not {NONCE_BYTES}")
        status = board.status()
        if request.lists_curves and (leading := board.leading) is not None:
            async with self._listing_curves:  # One thread at most competes with the event loop.
                curves = leading.engine.curves.with_chronicle()
                status.curves.CopyFrom(await asyncio.to_thread(curves_to, curves))
        return signed_status(status, board.key, nonce) if nonce and board.key else status

    SetQuorum = _once(operators.set_quorum)
    DrainLearner = _once(operators.drain_learner)
    RollBackFragment = _once(operators.roll_back)

    @unary
    async def TakeSnapshot(self, request: pb.TakeSnapshotRequest) -> pb.TakeSnapshotResponse:
        """Begins a snapshot of the fleet with the next round, and returns its name."""
        engine = self._board.require_leading().engine
        name = await engine.snapshots.take(check_id(request.request_id, "request_id"))
        return pb.TakeSnapshotResponse(snapshot_id=str(name))

    @unary
    async def Promote(self, request: pb.PromoteRequest) -> pb.PromoteResponse:
        """Handles a forced promotion. A synchronizer without peers is always the leader."""
        if (promote := self._board.promote) is not None:
            return await promote(request)
        self._board.require_leading()
        raise DilocoError(Reason.LEADS_ALREADY, _NO_PEERS)

    @unary
    async def RecordEvaluation(
        self, request: pb.RecordEvaluationRequest
    ) -> pb.RecordEvaluationResponse:
        """Adds the figures of a published copy to the run's curves."""
        engine = self._board.require_leading().engine
        if engine.closed:  # A follower may own the store by now.
            raise engine.close_error
        return await engine.curves.record(request)

    async def _listing(self, engine: Engine, *, is_full: bool) -> pb.GetRunResponse:
        """Returns the lists of tensors. The usual one is kept, because every leader probe asks."""
        layout = engine.layout
        if is_full:
            run = engine.store.read_run
            return await engine.store_runner.submit(lambda: _listing_of(layout, run() or {}))

        def usual() -> pb.GetRunResponse:
            if self._listed[0] is not layout:
                self._listed = layout, _listing_of(layout, {})
            return self._listed[1]

        if layout is None or self._listed[0] is layout or len(layout.tensors) <= MAX_PLAIN_TENSORS:
            return usual()
        return await engine.store_runner.submit(usual)


def _listing_of(layout: Layout | None, description: RunDescription) -> pb.GetRunResponse:
    listing = pb.GetRunResponse(
        tensors=tensors_to(layout.tensors) if layout is not None else [],
        layout_fingerprint=layout.fingerprint if layout is not None else "",
        unshared_parameters=unshared_parameters(description),
        unshared_digests=list_unshared_digests(description),
        export_names_json=export_names(description),
    )
    return packed(listing)
