"""Sends a watcher the updates that it lacks, then every newly published version."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.rpc.wire import held_from, incarnation_from
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.values.versions import Version
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_OBSERVERS, MAX_PER_PEER


async def watch(engine: Engine, request: pb.WatchRequest) -> AsyncIterator[pb.WatchResponse]:
    """Serves one watcher at its own pace, from the retained updates and without a queue.

    Raises:
        DilocoError: FENCED, UNKNOWN_LEARNER, RUN_MISMATCH or LAYOUT_MISMATCH; the engine's
            `close_error` when it stops.
    """
    check_id(request.watcher_id, "watcher_id")
    learner_id = _learner(engine, request)
    _check(engine, request)
    peer = engine.limits.hold(
        "watch", learner_id or "", MAX_PER_PEER if learner_id else MAX_OBSERVERS
    )
    with peer:
        if request.HasField("fetch"):
            # Counted separately, because the learner's watch may be blocked until this fetch ends.
            budget_key = f"fetches of {learner_id or ''}"
            await engine.outflow.room(budget_key, _most_bytes(engine, learner_id))
            chunks = engine.updates.chunks_of(request.fetch)
            with engine.outflow.sending(budget_key, len(chunks) * CHUNK_BYTES):
                for message in chunks:
                    yield message
            return
        async for message in _serve(engine, request, learner_id):
            yield message


async def _serve(
    engine: Engine, request: pb.WatchRequest, learner_id: str | None
) -> AsyncIterator[pb.WatchResponse]:
    held: dict[int, Version] | None = None
    while True:
        published = engine.deps.committer.published
        if held is None and engine.core.state.seeded:
            held = held_from(request.held, engine.updates.num_fragments)
        sent = False
        if held is not None:
            for fragment in _stale_first(engine, held):
                news = _update(engine, fragment, held, learner_id, fetches=request.fetches)
                async with contextlib.aclosing(news):
                    async for message in news:
                        yield message
                        sent = True
            if not sent:
                yield pb.WatchResponse(caught_up=pb.CaughtUp(clock=engine.clock_message()))
        if not sent:
            if not engine.closed:  # or it was closed while this watcher was being served
                await published.wait()
            if engine.closed:
                raise engine.close_error
            _learner(engine, request)


async def _update(
    engine: Engine,
    fragment: int,
    held: dict[int, Version],
    learner_id: str | None,
    *,
    fetches: bool,
) -> AsyncGenerator[pb.WatchResponse, None]:
    """Yields a fragment's new updates, once the watcher is below its limit of bytes in flight."""
    watcher = learner_id or ""
    await engine.outflow.room(watcher, _most_bytes(engine, learner_id))
    updates = engine.updates.plan(fragment, held.get(fragment))
    with engine.outflow.sending(watcher, sum(x.payload_bytes for x in updates)):
        for update in updates:
            messages = _messages(engine, update, engine.owners.source_of(update) if fetches else "")
            for number, message in enumerate(messages):
                if number == len(messages) // 2:
                    reach(FaultPoint.MID_WATCH)
                yield message
            held[fragment] = update.result
            engine.totals.record_update(learner_id, update.payload_bytes, update.codec)


def _most_bytes(engine: Engine, learner_id: str | None) -> int:
    return engine.deps.max_peer_bytes if learner_id else engine.deps.max_staged_bytes


def _stale_first(engine: Engine, held: dict[int, Version]) -> list[int]:
    """Returns the fragments that differ at the watcher, least recently updated first."""
    versions = engine.updates.versions()
    stale = [i for i, v in enumerate(versions) if held.get(i) != v]
    return sorted(stale, key=lambda i: versions[i].global_step)


def _messages(engine: Engine, update: Update, owner: str) -> list[pb.WatchResponse]:
    header = pb.WatchResponse()
    header.CopyFrom(update.messages[0])
    header.header.clock.CopyFrom(engine.clock_message())
    header.header.owner = owner
    return [header] if owner else [header, *update.messages[1:]]


def _learner(engine: Engine, request: pb.WatchRequest) -> str | None:
    """Returns the id of the watching learner, or None for an observer."""
    if not request.HasField("incarnation"):
        return None
    require_current(engine, request.watcher_id, incarnation_from(request.incarnation))
    return request.watcher_id


def _check(engine: Engine, request: pb.WatchRequest) -> None:
    run_id = engine.deps.settings.run_id
    if request.run_id and request.run_id != run_id:
        raise DilocoError(
            Reason.RUN_MISMATCH, f"this synchronizer serves run {run_id!r}; check the address"
        )
    layout = engine.layout
    given = request.layout_fingerprint
    if given and layout is not None and given != layout.fingerprint:
        raise DilocoError(
            Reason.LAYOUT_MISMATCH,
            "the watcher's layout differs from the run's; use the same model",
        )
