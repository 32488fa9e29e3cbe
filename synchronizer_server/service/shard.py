"""The services of a shard. A relay also has the one that serves ranges to learners."""

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from functools import partial
from typing import NoReturn, Protocol

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.stripes import STANDBY
from decoupled_diloco.rpc.wire import malformed, version_from
from decoupled_diloco.settings import RunSettings
from decoupled_diloco.v1 import shard_pb2, shard_pb2_grpc
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from synchronizer_server.fragments.arrivals import Inbox
from synchronizer_server.fragments.fetches import messages_of
from synchronizer_server.fragments.staging import PAYLOAD_KINDS, hold_stream, read_header
from synchronizer_server.fragments.updates import Update
from synchronizer_server.rpc.answers import Context, refuse, streaming, unary
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_STRIPES, StreamLimits
from synchronizer_server.rpc.refusals import Refusals
from synchronizer_server.rpc.stripes import OFFER, Lanes, StripedWatches
from synchronizer_server.shards.ranges import Ranges
from synchronizer_server.shards.session import Shard, not_connected
from synchronizer_server.shards.transfer import Incoming, receive_files


class ShardService(shard_pb2_grpc.ShardServiceServicer):
    """Serves the shard's synchronizer, and other shards."""

    def __init__(self, shard: Shard, refusals: Refusals) -> None:
        self._shard = shard
        self._limits = StreamLimits(refusals)

    @streaming
    async def Control(
        self, requests: AsyncIterator[shard_pb2.ControlRequest]
    ) -> AsyncIterator[shard_pb2.ControlResponse]:
        """Carries out commands."""
        first = await self._limits.first("control", requests) or shard_pb2.ControlRequest()
        async with aclosing(self._shard.control(first, requests)) as responses:
            async for response in responses:
                yield response

    @streaming
    def Read(self, request: shard_pb2.ReadRequest) -> AsyncIterator[shard_pb2.ReadResponse]:
        """Sends a version of a range, or a part of a merged gradient."""
        files = self._read(request)
        return self._shard.stripes.spread(STANDBY, request, shard_pb2.ReadResponse, files)

    async def _read(self, request: shard_pb2.ReadRequest) -> AsyncGenerator[shard_pb2.ReadResponse]:
        ranges = self._shard.ranges_of(request.shard)
        if request.run_id != self._shard.run_id:
            raise DilocoError(Reason.RUN_MISMATCH, f"this shard holds run {self._shard.run_id!r}")
        if request.HasField("gradient"):
            if self._shard.session is None:
                raise not_connected()
            async for message in self._shard.session.exchange.serve(request.gradient):
                yield message
            return
        held = version_from(request.held) if request.HasField("held") else None
        async for file in ranges.files(request.fragment, version_from(request.version), held):
            for message in file.messages(shard_pb2.ReadResponse):
                yield message

    @unary
    async def Write(
        self, requests: AsyncIterator[shard_pb2.WriteRequest]
    ) -> shard_pb2.WriteResponse:
        """Stores the checkpoint of a range."""
        shard = self._shard
        if shard.session is None or shard.session.rounds is None or shard.ranges is None:
            raise not_connected()
        session = shard.session
        ranges = shard.ranges
        if session.has_committed:
            raise malformed("checkpoints may be written only while a run is moved into this shard")
        await session.bind()
        async for incoming in receive_files(requests, ranges.share, ranges.num_elements):
            await shard.workers.tensors.submit(partial(_check_checkpoint, ranges, incoming))
            write = partial(shard.store.write, incoming.file, incoming.content, None)
            await shard.workers.store.submit(write)
            session.num_loaded += 1
        return shard_pb2.WriteResponse()


class RangeHolder(Protocol):
    """A shard or a relay, as its `RangeService` sees it.

    Its methods raise DilocoError UNAVAILABLE for the ranges of a shard that it does not serve now.

    Attributes:
        totals: the bytes that it has moved.
    """

    totals: shard_pb2.ShardInfo

    @property
    def run_settings(self) -> RunSettings | None:
        """The settings of the run; None without a synchronizer."""

    async def inbox_of(self, shard: int) -> Inbox:
        """Returns what receives one shard's ranges of pushes."""

    def updates(self, wanted: pb.RangeRequest) -> AsyncGenerator[Update | None]:
        """Yields the result of `updates_for`, and None at intervals while it waits for that."""


class RangeService(rpc.SynchronizerServiceServicer):
    """Serves ranges and the lanes of recoveries. Every other call belongs to the leader.

    Args:
        holder: has the ranges.
        stripes: a shard's, because the stripes of its `ShardService` are served here too.
    """

    def __init__(
        self, holder: RangeHolder, refusals: Refusals, stripes: StripedWatches | None = None
    ) -> None:
        self._holder = holder
        self._limits = StreamLimits(refusals, self._num_learners)
        self._fetches = stripes or StripedWatches()
        self._lanes = Lanes(self._limits)

    async def Watch(
        self, request: pb.WatchRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Serves a caller of release 0.8.0. Only the leader has watchers."""
        if not request.HasField("fetch"):
            await refuse(context, _not_leading())
        async for message in watch.serve(self, request, context):
            yield message

    async def OfferStripes(
        self, request: pb.OfferStripesRequest, context: Context
    ) -> pb.OfferStripesResponse:
        """Says how many connections may share a transfer."""
        return OFFER

    @streaming
    async def Recover(
        self, requests: AsyncIterator[pb.RecoverRequest]
    ) -> AsyncIterator[pb.RecoverResponse]:
        """Passes on a window of inner state."""
        first = await self._limits.first("recover", requests)
        if first is None or not first.hello.HasField("window"):
            raise _not_leading()
        check_id(first.hello.learner_id, "learner_id")
        if (settings := self._holder.run_settings) is None:
            raise not_connected()
        window = self._lanes.serve(first.hello, requests, settings.push_timeout_s)
        async with aclosing(window) as messages:
            async for message in messages:
                yield message

    def _num_learners(self) -> int:
        settings = self._holder.run_settings
        return 0 if settings is None else settings.num_learners

    @unary
    async def Push(self, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
        """Receives the range of a push."""
        key, header = await read_header(self._limits, requests)
        if header.kind not in PAYLOAD_KINDS:
            raise _not_leading()
        inbox = await self._holder.inbox_of(header.shard)
        with hold_stream(self._limits, header, inbox.settings.overlap):
            response = await inbox.push(key, header, requests)
        if response.outcome == pb.PUSH_OUTCOME_ACCEPTED and header.kind != pb.PUSH_KIND_STRIPE:
            self._holder.totals.bytes_up += header.encoding.payload_bytes
        return response

    @streaming
    async def OpenStripe(self, request: pb.OpenStripeRequest) -> AsyncIterator[pb.WatchResponse]:
        """Serves one stripe."""
        check_id(request.watcher_id, "watcher_id")
        with self._limits.hold("fetch stripe", request.watcher_id, MAX_STRIPES):
            async with aclosing(self._fetches.serve(request.watcher_id, request)) as messages:
                async for message in messages:
                    yield message

    @streaming
    async def FetchRange(self, fetch: pb.FetchRangeRequest) -> AsyncIterator[pb.WatchResponse]:
        """Sends the range of an update."""
        with self._fetches.sending(fetch.watcher_id, fetch) as stripes:
            async with aclosing(self._holder.updates(fetch.range)) as updates:
                async for update in updates:
                    if update is None:
                        yield pb.WatchResponse()
                        continue
                    async for message in messages_of(update, fetch.max_chunk_bytes, stripes):
                        yield message
                    self._holder.totals.bytes_down += len(update.payload)

    async def _elsewhere(self, request: object, context: Context) -> NoReturn:
        await refuse(context, _not_leading())

    async def _stream_elsewhere(
        self, request_iterator: object, context: Context
    ) -> AsyncIterator[NoReturn]:
        yield await self._elsewhere(request_iterator, context)

    Join = LeaseData = Leave = LendCut = GetSeedProgress = _elsewhere
    Report = Relay = _stream_elsewhere
    # Only the name of the first argument differs, and gRPC passes it by position.
    OfferBuffers = _elsewhere  # type: ignore[assignment]
    FetchBuffers = _stream_elsewhere  # type: ignore[assignment]


def _check_checkpoint(ranges: Ranges, incoming: Incoming) -> None:
    """Raises MALFORMED for a file that would replace or hide an intact one with damaged bytes."""
    if incoming.file.is_entry:
        raise malformed("only checkpoints may be written")
    try:
        num_elements = len(incoming.apply(None).state.published)
    except DilocoError as error:
        raise malformed(error.message) from None
    if num_elements != ranges.num_elements(incoming.file.fragment):
        raise malformed(f"{incoming.file.name} holds a range of another length")


def _not_leading() -> DilocoError:
    why = "this process is a shard or a relay; give the addresses of the leader and the standby"
    return DilocoError(Reason.NOT_LEADING, why)
