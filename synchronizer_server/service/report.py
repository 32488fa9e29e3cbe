"""The Report RPC: learners send step metadata; the leader sends pulls and the schedule."""

import asyncio
import math
from collections.abc import AsyncIterator

from decoupled_diloco.errors import DilocoError, Reason, reason_of
from decoupled_diloco.rpc.wire import check_count, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.core import events as ev
from synchronizer_server.core.roster import LearnerState
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.streams import ReportStream
from synchronizer_server.rpc.convert import known_steps_from, one_line, places_from


async def report(
    engine: Engine, requests: AsyncIterator[pb.ReportRequest]
) -> AsyncIterator[pb.ReportResponse]:
    """Serves one report stream until the learner or the core ends it.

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
        reader = asyncio.ensure_future(_read(engine, stream, requests))
        try:
            async for message in stream.messages():
                yield message
        finally:
            reader.cancel()
            if not engine.closed:
                engine.positions.save_soon()
            engine.stream_ended(stream)


async def _read(
    engine: Engine, stream: ReportStream, requests: AsyncIterator[pb.ReportRequest]
) -> None:
    try:
        async for request in requests:
            if stream.closed:
                return
            _take(engine, stream.learner_id, stream.incarnation, request)
    except Exception as error:
        stream.close(error)
    else:
        stream.close()


def _take(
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
