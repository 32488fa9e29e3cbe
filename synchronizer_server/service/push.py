"""The Push RPC: a header, then the chunks of an outer gradient or of a fragment of the seed."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.fragments.staging import (
    most_pushes,
    read_header,
)
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.pushes import handle_push, handle_stripe
from synchronizer_server.leader.shard_pushes import relay_range
from synchronizer_server.rpc.limits import MAX_STRIPES


async def push(engine: Engine, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
    """Serves one push stream. Every push gets a response.

    Raises:
        DilocoError: MALFORMED for an invalid header; OUT_OF_MEMORY_BUDGET if there is no room for a
            fragment of the seed, which the learner may send again. Other pushes wait for room.
    """
    key, header = await read_header(engine.limits, requests, takes_stripes=True)
    if header.kind == pb.PUSH_KIND_RANGE:
        return await relay_range(engine, key, header, requests)
    if header.kind == pb.PUSH_KIND_STRIPE:
        with engine.limits.hold("stripe", key.learner_id, MAX_STRIPES):
            return await handle_stripe(engine, key, header, requests)
    with engine.limits.hold("push", key.learner_id, most_pushes(engine.deps.settings.overlap)):
        return await handle_push(engine, key, header, requests)
