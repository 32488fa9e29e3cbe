"""The gRPC transport. Control calls have their own connection, so payloads never delay them."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from typing import Any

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
    """The RPCs of one synchronizer, in protobuf messages.

    It has two TCP connections: reports, Join and Leave on one, pushes and updates on the other. A
    recovery opens a third, so that pushes and updates do not queue behind its megabytes.

    Every network error becomes a ``DilocoError``, and an unreachable peer is ``UNAVAILABLE``.
    Calling ``aclose()`` on a response stream ends its call. Create the transport within the event
    loop that uses it. A forked child must not use it.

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
        self.extras = ExtraConnections(address, security, opener, connections)
        self._control = self.extras.control
        self._bulk = self.extras.open_bulk()
        self._recovery: RotatingConnection | None = None

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """Returns the run's settings and layout."""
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
        """Joins the run."""
        sent = packed(request)
        response = await self._greet(
            lambda link: link.synchronizer.Join(sent, timeout=JOIN_DEADLINE_S)
        )
        await self._check_release(response.protocol_version)
        return unpacked(response)

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        """Opens the report stream."""
        return self._control.stream(lambda link: link.synchronizer.Report(requests))

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """Sends one outer gradient; the answer may come before all was sent.

        The caller sets the deadline, because it knows the size.
        """
        return await self._bulk.ask(lambda link: link.synchronizer.Push(requests))

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Opens the stream of updates."""
        return self._bulk.stream(lambda link: link.synchronizer.Watch(request))

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Opens the stream of the updates of one range or part."""
        responses = self._bulk.stream(lambda link: link.synchronizer.FetchRange(request))
        return watch.stream(responses, request, self.watch)

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        """Asks how many connections may share a transfer, which also tests the bulk connection."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.OfferStripesResponse)
        )

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        """Borrows, renews or returns a cut."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.LendCutResponse)
        )

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        """Asks how far the upload of the first model is."""
        return await self._bulk.ask(
            lambda link: watch.ask(link.synchronizer, request, pb.GetSeedProgressResponse)
        )

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """Asks for a range of the training data."""
        return await self._control.ask(
            lambda link: link.synchronizer.LeaseData(request, timeout=LEASE_DEADLINE_S)
        )

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """Opens a recovery, as its recipient or as a donor."""
        self._recovery = self._recovery or self.extras.open_bulk()
        return self._recovery.stream(lambda link: link.synchronizer.Recover(requests))

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """Leaves the run."""
        return await self._control.ask(
            lambda link: link.synchronizer.Leave(request, timeout=LEAVE_DEADLINE_S)
        )

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """Offers a learner's buffers; the answer may come before all was sent."""
        return await self._bulk.ask(lambda link: link.synchronizer.OfferBuffers(requests))

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse]:
        """Opens the stream of the run's buffers."""
        return self._bulk.stream(lambda link: link.synchronizer.FetchBuffers(request))

    async def aclose(self) -> None:
        """Closes the connections; calls in flight end with ``UNAVAILABLE``."""
        await self.extras.aclose()
        await self._bulk.aclose()
        if self._recovery is not None:
            await self._recovery.aclose()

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


class SwitchingTransport:
    """A `GrpcTransport` that connects on its first call and disconnects when it is redirected.

    Args:
        connect: opens the transport to an address, within the event loop.

    Attributes:
        open: opens a separate transport to an address. The caller must close it.
    """

    def __init__(self, connect: Callable[[str], GrpcTransport], address: str) -> None:
        self.open = connect
        self.address = address
        self._calls: GrpcTransport | None = None

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - any member of a transport
        """Returns a member of the current transport. Do not keep it across a switch."""
        return getattr(self.current(), name)

    def current(self) -> GrpcTransport:
        """Returns the transport to the current address, and opens it if need be."""
        if self._calls is None:
            self._calls = self.open(self.address)
        return self._calls

    async def switch(self, address: str, calls: GrpcTransport | None) -> None:
        """Redirects future calls to ``calls``, which it then owns. Others get ``UNAVAILABLE``."""
        left = self._calls
        self._calls = calls
        self.address = address
        if left is not None:
            await left.aclose()

    async def aclose(self) -> None:
        """Closes the current transport."""
        await self.switch(self.address, None)


type Transport = GrpcTransport | SwitchingTransport
