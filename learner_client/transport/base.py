"""The interface between the library and the network."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from typing import Protocol

from decoupled_diloco.v1 import admin_pb2, buffers_pb2, synchronizer_pb2


class Transport(Protocol):
    """The RPCs of one synchronizer, in protobuf messages.

    Implementations convert every network error to ``DilocoError``. An unreachable peer is
    ``UNAVAILABLE``. Use a transport within one event loop. Calling ``aclose()`` on a response
    stream ends its call.
    """

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """Returns the run's settings and layout."""

    async def join(self, request: synchronizer_pb2.JoinRequest) -> synchronizer_pb2.JoinResponse:
        """Joins the run."""

    def report(
        self, requests: AsyncIterator[synchronizer_pb2.ReportRequest]
    ) -> AsyncGenerator[synchronizer_pb2.ReportResponse, None]:
        """Opens the report stream."""

    async def push(
        self, requests: AsyncIterator[synchronizer_pb2.PushRequest]
    ) -> synchronizer_pb2.PushResponse:
        """Sends one outer gradient; the answer may come before all was sent."""

    def watch(
        self, request: synchronizer_pb2.WatchRequest
    ) -> AsyncGenerator[synchronizer_pb2.WatchResponse, None]:
        """Opens the stream of updates."""

    async def lease_data(
        self, request: synchronizer_pb2.LeaseDataRequest
    ) -> synchronizer_pb2.LeaseDataResponse:
        """Asks for a range of the training data."""

    def recover(
        self, requests: AsyncIterator[synchronizer_pb2.RecoverRequest]
    ) -> AsyncGenerator[synchronizer_pb2.RecoverResponse, None]:
        """Opens a recovery, as its recipient or as a donor."""

    async def leave(self, request: synchronizer_pb2.LeaveRequest) -> synchronizer_pb2.LeaveResponse:
        """Leaves the run."""

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """Offers a learner's buffers; the answer may come before all was sent."""

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse, None]:
        """Opens the stream of the run's buffers."""

    async def aclose(self) -> None:
        """Closes the connections; calls in flight end with ``UNAVAILABLE``."""
