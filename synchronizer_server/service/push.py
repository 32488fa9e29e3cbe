"""The Push RPC: a header, then the chunks of an outer gradient or of a fragment of the seed."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.fragments.staging import (
    most_pushes,
    read_header,
    stream_kind,
)
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_sender
from synchronizer_server.leader.pushes import handle_push
from synchronizer_server.rpc.limits import MAX_STRIPES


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
