"""SynchronizerService: opens each RPC, passes it to the leader, and turns errors into statuses."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Any

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.security.identity import check_site, relay_id
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from synchronizer_server.fragments.staging import PAYLOAD_KINDS, hold_stream, read_header
from synchronizer_server.leader import watching
from synchronizer_server.leader.data_leases import lease_data
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.pushes import handle_push
from synchronizer_server.leader.sites.routing import RelayLink
from synchronizer_server.rpc.answers import Context, Rpc, streaming, unary
from synchronizer_server.rpc.convert import check_id, known_steps_from
from synchronizer_server.rpc.limits import MAX_STRIPES
from synchronizer_server.service.report import report
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT

logger = logging.getLogger(__name__)


async def push(engine: Engine, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
    """Serves one push stream. Every push gets a response.

    Raises:
        DilocoError: MALFORMED for an invalid header; OUT_OF_MEMORY_BUDGET if there is no room for a
            fragment of the seed, which the learner may send again. Other pushes wait for room.
    """
    key, header = await read_header(engine.limits, requests)
    settings = engine.settings
    # The learner of a header is checked by the core, which answers instead of raising.
    if header.kind in PAYLOAD_KINDS:
        engine.require_sender(key.learner_id, key.incarnation)
    with hold_stream(engine.limits, header, settings.overlap):
        if header.kind not in PAYLOAD_KINDS:
            return await handle_push(engine, key, header, requests)
        if header.kind == pb.PUSH_KIND_STRIPE:
            return await engine.striped_pushes.add(key, header, requests, settings.push_timeout_s)
        engine.sites.release(key)  # The learner is bypassing its relay, if it has one.
        return await engine.fragments.push_range(key, header, requests)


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
    learner = engine.sender_of(hello)
    known_steps_from(hello.clock)
    if hello.HasField("window"):
        window = engine.lanes.serve(hello, requests, engine.settings.push_timeout_s)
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
        if engine.tape is not None:
            engine.tape.on_trace(*learner.identity, hello.trace)
        with engine.striped_donations.receiving(hello, requests) as merged:
            await engine.recoveries.serve_donor(learner, hello, merged)
        return
    state = engine.recoveries.serve_recipient(learner, hello)
    main = engine.striped_watches.spread(hello.learner_id, hello, pb.RecoverResponse, state)
    async for message in main:
        yield message


async def relay(
    engine: Engine, requests: AsyncIterator[pb.RelayRequest]
) -> AsyncIterator[pb.RelayResponse]:
    """Commands a relay until it falls silent, is replaced, or the term ends.

    Raises:
        DilocoError: why the stream ends; RUN_MISMATCH; MALFORMED or CONFIG_INVALID for its hello.
    """
    hello = (await engine.limits.opening("relay", requests, "a relay")).hello
    settings = engine.settings
    name = check_site(hello.site)
    address = check_id(hello.advertise, "advertise")
    parse_address(address)
    engine.require_run(hello.run_id)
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
            engine.sites.brief(site, engine.origin)
            briefed_at = engine.clock()
            async with aclosing(link.requests(beat_s)) as commands:
                async for command in commands:
                    if engine.closed:
                        raise engine.close_error
                    if engine.clock() >= briefed_at + beat_s:
                        briefed_at = engine.clock()
                        engine.sites.brief(site, engine.origin)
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
    engine.journal.write("relay", site=site, address=address, state=state, reason=why_gone)


def _on_engine(kind: Callable[..., Rpc], handle: Callable[[Engine, Any], object]) -> Rpc:
    """Returns the RPC, `unary` or `streaming`, that a function of the engine serves."""
    return kind(lambda service, request: handle(service._board.require_leading().engine, request))


class SynchronizerService(rpc.SynchronizerServiceServicer):
    """Serves learners, observers and relays while this process leads."""

    def __init__(self, board: Switchboard) -> None:
        self._board = board

    @unary
    async def Join(self, request: pb.JoinRequest) -> pb.JoinResponse:
        """Grants an incarnation."""
        return await self._board.require_leading().joins.join(request)

    @unary
    async def Leave(self, request: pb.LeaveRequest) -> pb.LeaveResponse:
        """Removes a learner from the run."""
        return await self._board.require_leading().joins.leave(request)

    async def Watch(
        self, request: pb.WatchRequest, context: Context
    ) -> AsyncIterator[pb.WatchResponse]:
        """Serves one watcher."""
        messages: AsyncIterator[pb.WatchResponse]
        if request.HasField("fetch"):
            messages = watch.serve(self, request, context)
        else:
            messages = self._watch(request, context)
        async for message in messages:
            yield message

    _watch = _on_engine(streaming, watching.watch)
    Report = _on_engine(streaming, report)
    Relay = _on_engine(streaming, relay)
    Push = _on_engine(unary, push)
    FetchRange = _on_engine(streaming, watching.fetch_range)
    OfferStripes = _on_engine(unary, watching.offer_stripes)
    OpenStripe = _on_engine(streaming, watching.open_stripe)
    LendCut = _on_engine(unary, watching.lend_cut)
    GetSeedProgress = _on_engine(unary, watching.get_seed_progress)
    Recover = _on_engine(streaming, recover)
    LeaseData = _on_engine(unary, lease_data)
    OfferBuffers = _on_engine(unary, lambda engine, requests: engine.buffers.offer(requests))
    FetchBuffers = _on_engine(streaming, lambda engine, request: engine.buffers.fetch(request))
