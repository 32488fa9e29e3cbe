"""The gRPC transport. Control calls have their own connection, so payloads never delay them."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from functools import partial

from decoupled_diloco.compat import watch
from decoupled_diloco.compat.wire import refuse_older_server
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.protocol import PROTOCOL_VERSION
from decoupled_diloco.rpc.channel import (
    ADMIN_DEADLINE_S,
    JOIN_DEADLINE_S,
    LEASE_DEADLINE_S,
    LEAVE_DEADLINE_S,
    ChannelOpener,
    open_channel,
)
from decoupled_diloco.rpc.extra_connections import ExtraConnections
from decoupled_diloco.rpc.rotating import ChannelStubs, RotatingConnection
from decoupled_diloco.rpc.tensor_lists import packed, unpacked
from decoupled_diloco.security.credentials import PLAINTEXT, Security
from decoupled_diloco.v1 import admin_pb2, buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb


class GrpcTransport:
    """Two TCP connections: reports, Join and Leave on one, pushes and updates on the other.

    A recovery opens a third, so that pushes and updates do not queue behind its megabytes.

    Create it within the event loop that uses it. A forked child must not use it.

    Args:
        address: ``host:port`` of the synchronizer.
        connections: connections that carry a large payload; 0 chooses by the round trip.

    Attributes:
        extras: further bulk connections, which are opened only for large payloads.

    Raises:
        UsageError: ``CONFIG_INVALID`` for a malformed address, ``CONFIG_CONFLICT`` for plaintext
            beyond loopback.
    """

    def __init__(
        self,
        address: str,
        security: Security = PLAINTEXT,
        *,
        opener: ChannelOpener = open_channel,
        connections: int = 0,
    ) -> None:
        self._address = address
        self._control = RotatingConnection(address, "control", security, opener)
        bulk = partial(RotatingConnection, address, "bulk", security, opener, control=self._control)
        self._open_bulk = bulk
        self._bulk = bulk()
        self._recovery: RotatingConnection | None = None
        self.extras = ExtraConnections(self._control, bulk, connections)

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """See ``Transport``."""
        run = await self._greet(lambda link: link.admin.GetRun(request, timeout=ADMIN_DEADLINE_S))
        # An observer begins with this request, as a learner with a join.
        if request.lists_unshared:
            await self._check_release(run.protocol_version)
        return run

    async def get_status(self) -> admin_pb2.GetStatusResponse:
        """Returns the synchronizer's status. It needs the viewer role."""
        request = admin_pb2.GetStatusRequest()
        return await self._greet(
            lambda link: link.admin.GetStatus(request, timeout=ADMIN_DEADLINE_S)
        )

    async def record_evaluation(
        self, request: admin_pb2.RecordEvaluationRequest
    ) -> admin_pb2.RecordEvaluationResponse:
        """Adds figures to the run's curves. It needs the identity of an evaluator."""
        return await self._greet(
            lambda link: link.admin.RecordEvaluation(request, timeout=ADMIN_DEADLINE_S)
        )

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """See ``Transport``."""
        sent = packed(request)
        response = await self._greet(
            lambda link: link.synchronizer.Join(sent, timeout=JOIN_DEADLINE_S)
        )
        await self._check_release(response.protocol_version)
        return unpacked(response)

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        """See ``Transport``."""
        return self._control.stream(lambda link: link.synchronizer.Report(requests))

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """See ``Transport``. The caller sets the deadline, because it knows the size."""
        return await self._bulk.ask(lambda link: link.synchronizer.Push(requests))

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """See ``Transport``."""
        return self._bulk.stream(lambda link: link.synchronizer.Watch(request))

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
        """See ``Transport``."""
        responses = self._bulk.stream(lambda link: link.synchronizer.FetchRange(request))
        return watch.stream(responses, request, self.watch)

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        """See ``Transport``."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.OfferStripesResponse)
        )

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        """See ``Transport``."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.LendCutResponse)
        )

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        """See ``Transport``."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.GetSeedProgressResponse)
        )

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """See ``Transport``."""
        return await self._control.ask(
            lambda link: link.synchronizer.LeaseData(request, timeout=LEASE_DEADLINE_S)
        )

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """See ``Transport``."""
        self._recovery = self._recovery or self._open_bulk()
        return self._recovery.stream(lambda link: link.synchronizer.Recover(requests))

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """See ``Transport``."""
        return await self._control.ask(
            lambda link: link.synchronizer.Leave(request, timeout=LEAVE_DEADLINE_S)
        )

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """See ``Transport``."""
        return await self._bulk.ask(lambda link: link.synchronizer.OfferBuffers(requests))

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse]:
        """See ``Transport``."""
        return self._bulk.stream(lambda link: link.synchronizer.FetchBuffers(request))

    async def aclose(self) -> None:
        """See ``Transport``."""
        await self._control.aclose()
        await self._bulk.aclose()
        if self._recovery is not None:
            await self._recovery.aclose()
        await self.extras.aclose()

    async def _check_release(self, protocol: int) -> None:
        """Raises ``PROTOCOL_MISMATCH`` if the synchronizer's release is too old to speak to."""
        if protocol < PROTOCOL_VERSION:
            await self._control.ask(
                lambda link: refuse_older_server(link.channel, "the synchronizer")
            )

    async def _greet[T](self, call: Callable[[ChannelStubs], Awaitable[T]]) -> T:
        """Makes a call that leaders and standbys implement."""
        try:
            return await self._control.ask(call)
        except DilocoError as error:
            if error.reason is not Reason.UNIMPLEMENTED:
                raise
        raise DilocoError(
            Reason.UNIMPLEMENTED,
            f"the server at {self._address} is not a synchronizer; it may be a shard, a health "
            "port or a proxy without a route; give the --address of `diloco-synchronizer serve`",
            address=self._address,
        )
