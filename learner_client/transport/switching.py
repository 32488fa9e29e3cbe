"""A transport that can be redirected from one synchronizer to another."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable

from decoupled_diloco.rpc.extra_connections import ExtraConnections, extra_connections
from decoupled_diloco.v1 import admin_pb2, buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.transport.base import Transport


class SwitchingTransport:
    """A ``Transport`` that connects on its first call and disconnects when it is redirected.

    Args:
        connect: opens the transport to an address, within the event loop.
        address: the initial address.
    """

    def __init__(self, connect: Callable[[str], Transport], address: str) -> None:
        self._connect = connect
        self._address = address
        self._calls: Transport | None = None

    @property
    def address(self) -> str:
        """The current address."""
        return self._address

    @property
    def extras(self) -> ExtraConnections | None:
        """The extra connections to the current address, if its transport has any."""
        return extra_connections(self._opened())

    def open(self, address: str) -> Transport:
        """Opens a separate transport to an address. The caller must close it."""
        return self._connect(address)

    async def switch(self, address: str, calls: Transport) -> None:
        """Redirects future calls. Calls in flight end with ``UNAVAILABLE``.

        Args:
            address: the new address.
            calls: an open transport to that address. This object takes ownership of it.
        """
        left = self._calls
        self._calls = calls
        self._address = address
        if left is not None:
            await left.aclose()

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """See ``Transport``."""
        return await self._opened().get_run(request)

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """See ``Transport``."""
        return await self._opened().join(request)

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse, None]:
        """See ``Transport``."""
        return self._opened().report(requests)

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """See ``Transport``."""
        return await self._opened().push(requests)

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse, None]:
        """See ``Transport``."""
        return self._opened().watch(request)

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse, None]:
        """See ``Transport``."""
        return self._opened().fetch_range(request)

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        """See ``Transport``."""
        return await self._opened().offer_stripes(request)

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        """See ``Transport``."""
        return await self._opened().lend_cut(request)

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        """See ``Transport``."""
        return await self._opened().get_seed_progress(request)

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """See ``Transport``."""
        return await self._opened().lease_data(request)

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse, None]:
        """See ``Transport``."""
        return self._opened().recover(requests)

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """See ``Transport``."""
        return await self._opened().leave(request)

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """See ``Transport``."""
        return await self._opened().offer_buffers(requests)

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse, None]:
        """See ``Transport``."""
        return self._opened().fetch_buffers(request)

    async def aclose(self) -> None:
        """See ``Transport``."""
        left = self._calls
        self._calls = None
        if left is not None:
            await left.aclose()

    def _opened(self) -> Transport:
        if self._calls is None:
            self._calls = self._connect(self._address)
        return self._calls
