"""SynchronizerService: opens each RPC, passes it to the leader, and turns errors into statuses."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.wire import (
    incarnation_from,
    malformed,
)
from decoupled_diloco.security.identity import check_site, relay_id
from decoupled_diloco.v1 import buffers_pb2
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from decoupled_diloco.v1.types_pb2 import RunOrigin
from synchronizer_server.fragments.staging import (
    most_pushes,
    read_header,
    stream_kind,
)
from synchronizer_server.leader import watching
from synchronizer_server.leader.data_leases import lease_data
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current, require_sender
from synchronizer_server.leader.joining import JoinHandler
from synchronizer_server.leader.pushes import handle_push
from synchronizer_server.leader.recovery_streams import serve_donor, serve_recipient
from synchronizer_server.leader.sites.routing import RelayLink
from synchronizer_server.rpc.answers import Context, answer, answers
from synchronizer_server.rpc.convert import MAX_FRAGMENTS, check_id
from synchronizer_server.rpc.limits import MAX_STRIPES
from synchronizer_server.service.buffers import fetch_buffers, offer_buffers
from synchronizer_server.service.report import report
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT
from synchronizer_server.tasks import cancel

logger = logging.getLogger(__name__)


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


async def push(engine: Engine, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
    """Serves one push stream. Every push gets a response.

    Raises:
        DilocoError: MALFORMED for an invalid header; OUT_OF_MEMORY_BUDGET if there is no room for a
            fragment of the seed, which the learner may send again. Other pushes wait for room.
    """
    key, header = await read_header(engine.limits, requests)
    settings = engine.deps.settings
    most = most_pushes(settings.overlap)
    if header.kind in (pb.PUSH_KIND_RANGE, pb.PUSH_KIND_PART):
        require_sender(engine, key.learner_id, key.incarnation)
        engine.sites.release(key)  # The learner is bypassing its relay, if it has one.
        with engine.limits.hold(stream_kind(header), key.learner_id, most):
            return await engine.fragments.push_range(key, header, requests)
    if header.kind == pb.PUSH_KIND_STRIPE:
        with engine.limits.hold("stripe", key.learner_id, MAX_STRIPES):
            require_sender(engine, key.learner_id, key.incarnation)
            return await engine.striped_pushes.add(key, header, requests, settings.push_timeout_s)
    with engine.limits.hold("push", key.learner_id, most):
        return await handle_push(engine, key, header, requests)


async def recover(
    engine: Engine, requests: AsyncIterator[pb.RecoverRequest]
) -> AsyncIterator[pb.RecoverResponse]:
    """Serves one recovering learner, or receives one donor's inner state.

    Raises:
        DilocoError: as `require_current`; MALFORMED; NO_DONOR, RECOVERY_VOID or NO_PROGRESS if the
            recovery fails.
    """
    hello = (await engine.limits.opening("recover", requests, "a recovery")).hello
    check_id(hello.learner_id, "learner_id")
    require_current(engine, hello.learner_id, incarnation_from(hello.incarnation))
    if len(hello.clock.known_global_steps) > MAX_FRAGMENTS:
        raise malformed(f"too many fragment versions: {len(hello.clock.known_global_steps)}")
    if hello.HasField("window"):
        window = engine.lanes.serve(hello, requests, engine.deps.settings.push_timeout_s)
        async with aclosing(window) as messages:
            async for message in messages:
                yield message
        return
    if hello.stripe:
        with engine.limits.hold("stripe", hello.learner_id, MAX_STRIPES):
            async for message in engine.striped_donations.add(hello, requests):
                yield message
        return
    if hello.donor:
        if engine.deps.tape is not None:
            incarnation = incarnation_from(hello.incarnation)
            engine.deps.tape.on_trace(hello.learner_id, incarnation, hello.trace)
        with engine.striped_donations.receiving(hello, requests) as merged:
            await serve_donor(engine, hello, merged)
        return
    state = serve_recipient(engine, hello)
    main = engine.striped_watches.spread(hello.learner_id, hello, pb.RecoverResponse, state)
    async for message in main:
        yield message


async def relay(
    engine: Engine, origin: RunOrigin, requests: AsyncIterator[pb.RelayRequest]
) -> AsyncIterator[pb.RelayResponse]:
    """Commands a relay until it falls silent, is replaced, or the term ends.

    Raises:
        DilocoError: why the stream ends; RUN_MISMATCH; MALFORMED or CONFIG_INVALID for its hello.
    """
    hello = (await engine.limits.opening("relay", requests, "a relay")).hello
    settings = engine.deps.settings
    name = check_site(hello.site)
    address = check_id(hello.advertise, "advertise")
    parse_address(address)
    if hello.run_id not in ("", settings.run_id):
        why = f"this synchronizer serves run {settings.run_id!r}; check the address"
        raise DilocoError(Reason.RUN_MISMATCH, why)
    link = RelayLink(address)
    why = "its stream broke"
    with (
        engine.limits.hold("relay", relay_id(name), MAX_SHARDS),
        engine.sites.attached(name, link) as site,
    ):
        _log(engine, name, address, "")
        reading = asyncio.ensure_future(link.read(requests, settings.heartbeat_timeout_s))
        reading.add_done_callback(lambda _: link.close("the relay is gone"))
        beat_s = settings.heartbeat_interval_s / BEATS_PER_TIMEOUT
        try:
            engine.sites.brief(site, engine.layout, origin)
            briefed_at = engine.deps.clock()
            async with aclosing(link.requests(beat_s)) as commands:
                async for command in commands:
                    if engine.closed:
                        raise engine.close_error
                    if engine.deps.clock() >= briefed_at + beat_s:
                        briefed_at = engine.deps.clock()
                        engine.sites.brief(site, engine.layout, origin)
                    yield pb.RelayResponse(command=command)
            if reading.done():
                raise reading.result()
            raise DilocoError(Reason.CONFIG_CONFLICT, f"another relay advertises {address}")
        except DilocoError as error:
            why = error.message
            raise
        finally:
            await cancel(reading)
            _log(engine, name, address, why)


def _log(engine: Engine, site: str, address: str, why_gone: str) -> None:
    if engine.closed:
        return
    if why_gone:
        logger.warning("the relay of site %s at %s is gone: %s", site, address, why_gone)
    else:
        logger.info("the relay of site %s at %s has connected", site, address)
    state = "gone" if why_gone else "connected"
    engine.deps.journal.write("relay", site=site, address=address, state=state, reason=why_gone)
