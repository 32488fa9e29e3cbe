"""SynchronizerService: passes each RPC to its handler and turns errors into statuses."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.compat import watch
from decoupled_diloco.v1 import buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from synchronizer_server.leader import watching
from synchronizer_server.leader.data_leases import lease_data
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.joining import JoinHandler
from synchronizer_server.rpc.answers import Context, answer, answers
from synchronizer_server.service.buffers import fetch_buffers, offer_buffers
from synchronizer_server.service.push import push
from synchronizer_server.service.recover import recover
from synchronizer_server.service.relay import relay
from synchronizer_server.service.report import report


class SynchronizerService(rpc.SynchronizerServiceServicer):
    """Serves learners, observers and relays.

    Args:
        engine: the leader's engine.
        joins: handles Join and Leave.
    """

    def __init__(self, engine: Engine, joins: JoinHandler) -> None:
        self._engine = engine
        self._joins = joins

    async def Join(self, request: pb.JoinRequest, context: Context) -> pb.JoinResponse:
        """Grants an incarnation."""
        return await answer(context, self._joins.join(request))

    async def Report(
        self, request_iterator: AsyncIterator[pb.ReportRequest], context: Context
    ) -> AsyncIterator[pb.ReportResponse]:
        """Serves one report stream."""
        async for message in answers(context, report(self._engine, request_iterator)):
            yield message

    async def Push(
        self, request_iterator: AsyncIterator[pb.PushRequest], context: Context
    ) -> pb.PushResponse:
        """Serves one push."""
        return await answer(context, push(self._engine, request_iterator))

    async def Watch(
        self, request: pb.WatchRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Serves one watcher."""
        if request.HasField("fetch"):
            messages = watch.serve(self, request, context)
        else:
            messages = watching.watch(self._engine, request)
        async for message in answers(context, messages):
            yield message

    async def FetchRange(
        self, request: pb.FetchRangeRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Sends the updates of a range or a part."""
        async for message in answers(context, watching.fetch_range(self._engine, request)):
            yield message

    async def OfferStripes(
        self, request: pb.OfferStripesRequest, context: Context
    ) -> pb.OfferStripesResponse:
        """Says how many connections may share a transfer."""
        return await answer(context, watching.offer_stripes(self._engine, request))

    async def OpenStripe(
        self, request: pb.OpenStripeRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Serves one stripe."""
        async for message in answers(context, watching.open_stripe(self._engine, request)):
            yield message

    async def LendCut(self, request: pb.LendCutRequest, context: Context) -> pb.LendCutResponse:
        """Lends, renews or takes back a cut."""
        return await answer(context, watching.lend_cut(self._engine, request))

    async def GetSeedProgress(
        self, request: pb.GetSeedProgressRequest, context: Context
    ) -> pb.GetSeedProgressResponse:
        """Says how far the upload of the first model is."""
        return await answer(context, watching.get_seed_progress(self._engine))

    async def Leave(self, request: pb.LeaveRequest, context: Context) -> pb.LeaveResponse:
        """Removes a learner from the run."""
        return await answer(context, self._joins.leave(request))

    async def Recover(
        self, request_iterator: AsyncIterator[pb.RecoverRequest], context: Context
    ) -> AsyncIterator[pb.RecoverResponse]:
        """Serves a recovering learner, or receives a donor's inner state."""
        async for message in answers(context, recover(self._engine, request_iterator)):
            yield message

    async def LeaseData(
        self, request: pb.LeaseDataRequest, context: Context
    ) -> pb.LeaseDataResponse:
        """Leases a range of the training data."""
        return await answer(context, self._lease_data(request))

    async def OfferBuffers(
        self, request_iterator: AsyncIterator[buffers_pb2.OfferBuffersRequest], context: Context
    ) -> buffers_pb2.OfferBuffersResponse:
        """Serves one offer of a model's buffers."""
        return await answer(context, offer_buffers(self._engine, request_iterator))

    async def FetchBuffers(
        self, request: buffers_pb2.FetchBuffersRequest, context: Context
    ) -> AsyncIterator[buffers_pb2.FetchBuffersResponse]:
        """Sends the run's buffers."""
        async for message in answers(context, fetch_buffers(self._engine, request)):
            yield message

    async def Relay(
        self, request_iterator: AsyncIterator[pb.RelayRequest], context: Context
    ) -> AsyncIterator[pb.RelayResponse]:
        """Commands one relay."""
        commands = relay(self._engine, self._joins.origin, request_iterator)
        async for message in answers(context, commands):
            yield message

    async def _lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        return lease_data(self._engine, request)
