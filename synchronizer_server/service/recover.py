"""The Recover RPC. Donor and recipient both call it, so learners need no open port."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

from decoupled_diloco.rpc.wire import (
    incarnation_from,
    malformed,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.incarnations import require_current
from synchronizer_server.leader.recovery_streams import serve_donor, serve_recipient
from synchronizer_server.rpc.convert import MAX_FRAGMENTS, check_id
from synchronizer_server.rpc.limits import MAX_STRIPES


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
