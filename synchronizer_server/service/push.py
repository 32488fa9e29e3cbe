"""Push: one outer gradient, or one fragment of the seed; header first, then chunks."""

from __future__ import annotations

from collections.abc import AsyncIterator

from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.fragments.staging import (
    most_pushes,
    read_header,
)
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.pushes import handle_push


async def push(engine: Engine, requests: AsyncIterator[pb.PushRequest]) -> pb.PushResponse:
    """Serves one push stream; every push gets an answer.

    Raises:
        DilocoError: MALFORMED for a header that cannot be; OUT_OF_MEMORY_BUDGET where it may be
            sent again while its round waits.
    """
    key, header = await read_header(engine.limits, requests)
    with engine.limits.hold("push", key.learner_id, most_pushes(engine.deps.settings.overlap)):
        return await handle_push(engine, key, header, requests)
