"""SynchronizerService: opens each RPC, passes it to the leader, and turns errors into statuses."""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.layout import MAX_SHARDS
from decoupled_diloco.rpc.channel import parse_address
from decoupled_diloco.rpc.wire import check_count, malformed
from decoupled_diloco.security.identity import check_site, relay_id
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import synchronizer_pb2_grpc as rpc
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.fragments.staging import PAYLOAD_KINDS, hold_stream, read_header
from synchronizer_server.leader import watching
from synchronizer_server.leader.data_leases import lease_data
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.pushes import handle_push
from synchronizer_server.leader.sites.routing import RelayLink
from synchronizer_server.leader.streams import ReportStream
from synchronizer_server.rpc.answers import Context, Rpc, streaming, unary
from synchronizer_server.rpc.convert import check_id, known_steps_from, one_line, places_from
from synchronizer_server.rpc.limits import MAX_STRIPES
from synchronizer_server.service.switchboard import Switchboard
from synchronizer_server.shards.session import BEATS_PER_TIMEOUT

logger = logging.getLogger(__name__)


async def report(
    engine: Engine, requests: AsyncIterator[pb.ReportRequest]
) -> AsyncIterator[pb.ReportResponse]:
    """Serves one report stream until the learner or the core ends it.

    The learner sends step metadata, and the leader sends pulls and the schedule.

    Raises:
        DilocoError: FENCED, UNKNOWN_LEARNER or MALFORMED.
    """
    hello = (await engine.limits.opening("report", requests, "a report stream")).hello
    learner = engine.sender_of(hello)
    if learner.state is LearnerState.DRAINED:
        # The join checks that its data shard is still its own.
        raise DilocoError(Reason.UNKNOWN_LEARNER, f"{hello.learner_id} was retired; join again")
    with engine.limits.hold("report", hello.learner_id):
        stream = engine.open_stream(*learner.identity)
        engine.snapshots.on_clock(*learner.identity, hello.clock)
        if hello.HasField("usual_loss"):
            engine.health.peers.inherit(hello.learner_id, hello.usual_loss)
        reader = asyncio.ensure_future(_read_reports(engine, stream, requests))
        try:
            async for message in stream.messages():
                yield message
        finally:
            reader.cancel()
            if not engine.closed:
                engine.positions.save_soon()
            engine.stream_ended(stream)


async def _read_reports(
    engine: Engine, stream: ReportStream, requests: AsyncIterator[pb.ReportRequest]
) -> None:
    try:
        async for request in requests:
            if stream.closed:
                return
            _take_report(engine, stream.learner_id, stream.incarnation, request)
    except Exception as error:
        stream.close(error)
    else:
        stream.close()


def _take_report(
    engine: Engine, learner_id: str, incarnation: Incarnation, request: pb.ReportRequest
) -> None:
    match request.WhichOneof("kind"):
        case "inner_step":
            _take_step(engine, learner_id, incarnation, request.inner_step)
        case "heartbeat":
            beat = request.heartbeat
            engine.handle(heard := ev.Heard(learner_id=learner_id, incarnation=incarnation))
            engine.snapshots.on_clock(learner_id, incarnation, beat.clock)
            idle_s = beat.idle_seconds if beat.HasField("idle_seconds") else math.inf
            engine.health.on_heartbeat(heard, idle_s, is_paused=beat.paused)
        case "warning":
            engine.health.on_warning(learner_id, request.warning)
        case "pull_declined":
            declined = request.pull_declined
            reason = reason_of(declined.reason)
            engine.handle(ev.PullDeclined(learner_id, incarnation, declined.global_step, reason))
        case "push_preparing":
            push = request.push_preparing
            key = ev.PushKey(learner_id, incarnation, push.global_step, push.fragment)
            engine.handle(ev.PushPreparing(key=key))
        case "part_missing":
            notice = request.part_missing
            why = one_line(notice.reason) or "it has no checkpoint and gave no reason"
            engine.handle(ev.SnapshotRecorded(learner_id, incarnation, notice.global_step, why))
        case _:
            raise malformed("unknown kind of report message")


def _take_step(
    engine: Engine, learner_id: str, incarnation: Incarnation, step: pb.InnerStep
) -> None:
    event = ev.StepReported(
        learner_id=learner_id,
        incarnation=incarnation,
        local_step=check_count(step.clock.own_step, "a local step"),
        num_steps=step.num_steps,
        num_tokens=check_count(step.num_tokens, "a number of tokens"),
        known_global_steps=known_steps_from(step.clock),
        loss=step.loss if step.HasField("loss") and math.isfinite(step.loss) else None,
        data_lease_id=check_count(step.data_lease_id, "a data lease"),
        data_position=check_count(step.data_position, "a data position"),
        data_places=places_from(step),
        step_s=step.step_seconds,
    )
    engine.handle(event)
    if engine.tape is not None:
        engine.tape.reported(learner_id, incarnation, step)
    engine.snapshots.on_clock(learner_id, incarnation, step.clock)
    if step.HasField("loss"):
        engine.curves.on_loss(learner_id, step.loss)
    engine.curves.chronicler.on_step(event)
    engine.fine_tuning.observe(is_claimed=step.is_fine_tuning)
    engine.rounds.flattening.on_step(uses_muon=step.signals.uses_muon)
    engine.health.on_step(event, step.signals if step.HasField("signals") else None)
    if step.HasField("loaders"):
        engine.positions.keep(learner_id, step.loaders)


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
        serve = partial(watch.serve, self) if request.HasField("fetch") else self._watch
        async for message in serve(request, context):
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
