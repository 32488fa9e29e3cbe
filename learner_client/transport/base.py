"""The interface between the library and the network."""

from collections.abc import AsyncGenerator, AsyncIterator
from typing import Protocol

from decoupled_diloco.v1 import admin_pb2, buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb


class Transport(Protocol):
    """The RPCs of one synchronizer, in protobuf messages.

    Implementations convert every network error to ``DilocoError``. An unreachable peer is
    ``UNAVAILABLE``. Use a transport within one event loop. Calling ``aclose()`` on a response
    stream ends its call.
    """

    async def get_run(self, request: admin_pb2.GetRunRequest) -> admin_pb2.GetRunResponse:
        """Returns the run's settings and layout."""

    async def join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """Joins the run."""

    def report(
        self, requests: AsyncIterator[pb.ReportRequest]
    ) -> AsyncGenerator[pb.ReportResponse]:
        """Opens the report stream."""

    async def push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """Sends one outer gradient; the answer may come before all was sent."""

    def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Opens the stream of updates."""

    def fetch_range(self, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Opens the stream of the updates of one range or part."""

    async def offer_stripes(self, request: pb.OfferStripesRequest) -> pb.OfferStripesResponse:
        """Asks how many connections may share a transfer, which also tests the bulk connection."""

    async def lend_cut(self, request: pb.LendCutRequest) -> pb.LendCutResponse:
        """Borrows, renews or returns a cut."""

    async def get_seed_progress(
        self, request: pb.GetSeedProgressRequest
    ) -> pb.GetSeedProgressResponse:
        """Asks how far the upload of the first model is."""

    async def lease_data(self, request: pb.LeaseDataRequest) -> pb.LeaseDataResponse:
        """Asks for a range of the training data."""

    def recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncGenerator[pb.RecoverResponse]:
        """Opens a recovery, as its recipient or as a donor."""

    async def leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """Leaves the run."""

    async def offer_buffers(
        self, requests: AsyncIterator[buffers_pb2.OfferBuffersRequest]
    ) -> buffers_pb2.OfferBuffersResponse:
        """Offers a learner's buffers; the answer may come before all was sent."""

    def fetch_buffers(
        self, request: buffers_pb2.FetchBuffersRequest
    ) -> AsyncGenerator[buffers_pb2.FetchBuffersResponse]:
        """Opens the stream of the run's buffers."""

    async def aclose(self) -> None:
        """Closes the connections; calls in flight end with ``UNAVAILABLE``."""
