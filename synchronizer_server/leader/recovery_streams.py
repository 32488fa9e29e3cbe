"""Drives a recovery from the streams of its recipient and its donor."""

import math
from collections.abc import AsyncGenerator, AsyncIterator
from functools import partial

from decoupled_diloco.codecs import CHUNK_BYTES
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import (
    INNER_STATE_CODEC,
    incarnation_from,
    inner_state_limit,
    malformed,
)
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core import events as ev
from synchronizer_server.leader.engine import Engine
from synchronizer_server.leader.recovery import Donation, LaneOffer, RecoveryBuffer, first_of
from synchronizer_server.leader.yielding import Yielder

# -- the recipient -------------------------------------------------------------------------------


async def serve_recipient(
    engine: Engine, hello: pb.RecoverHello
) -> AsyncGenerator[pb.RecoverResponse]:
    """Starts a recovery and yields the donor's inner state."""
    if engine.closed:
        raise DilocoError(Reason.DRAINING, "the synchronizer is stopping; try again later")
    known = _known(engine, hello)
    recovery = engine.recoveries.open(hello.learner_id, engine.state.term)
    recovery.lanes_for = partial(_lanes_for, engine, hello)
    site = engine.sites.of(hello.learner_id)
    outcome: DilocoError | None = DilocoError(Reason.LEARNER_GONE, "its stream broke")
    try:
        engine.handle(
            ev.RecoveryAsked(
                recovery_id=recovery.recovery_id,
                learner_id=hello.learner_id,
                incarnation=incarnation_from(hello.incarnation),
                known_global_steps=known,
                site=site.name if site and site.is_relayed and hello.max_lanes else "",
            )
        )
        interval_s = engine.state.settings.recovery_notice_s
        async for message in recovery.messages(interval_s):
            yield message
            if not message.HasField("waiting"):
                _progressed(engine, recovery)
        outcome = None
    finally:
        engine.recoveries.close(recovery, outcome)
        if not engine.closed:
            engine.handle(ev.RecoveryEnded(recovery_id=recovery.recovery_id))


def _lanes_for(engine: Engine, hello: pb.RecoverHello, donor_id: str) -> LaneOffer:
    """Offers lanes through the site's relays if both learners share a site, or else the hub.

    Through the hub, a single lane gains nothing, so only an island is offered any.
    """
    route = engine.sites.route(hello.learner_id)
    if route is not None and engine.sites.of(donor_id) is engine.sites.of(hello.learner_id):
        addresses, max_parts = route
        return LaneOffer(min(hello.max_lanes, max_parts * len(addresses)), addresses, True)
    if hello.max_lanes < 2:
        return LaneOffer()
    shards = engine.fragments.addresses
    return LaneOffer(min(hello.max_lanes, engine.fragments.max_parts * max(len(shards), 1)), shards)


def _known(engine: Engine, hello: pb.RecoverHello) -> tuple[int, ...]:
    """Returns a recipient's version vector, which must be complete and not ahead of the leader."""
    versions = engine.updates.versions()
    known = tuple(hello.clock.known_global_steps)
    if len(known) != len(versions) or any(
        k > v.global_step for k, v in zip(known, versions, strict=True)
    ):
        raise malformed(
            "the recovering learner claims versions that were not published; call Watch first"
        )
    return known


# -- the donor -----------------------------------------------------------------------------------


async def serve_donor(
    engine: Engine, hello: pb.RecoverHello, requests: AsyncIterator[pb.RecoverRequest]
) -> None:
    """Passes on a donor's inner state, and reports a failed donation to the core."""
    recovery = engine.recoveries.find(hello.recovery_id)
    donation = recovery.donation if recovery is not None else None
    caller = (hello.learner_id, incarnation_from(hello.incarnation))
    if (
        recovery is None
        or donation is None
        or donation.over.done()
        or (donation.learner_id, donation.incarnation) != caller
    ):
        raise DilocoError(
            Reason.RECOVERY_VOID,
            f"recovery {hello.recovery_id[:40]!r} is not waiting for this donor",
        )
    if donation.is_open:
        raise DilocoError(Reason.DUPLICATE, "another stream is already donating to this recovery")
    donation.is_open = True
    error = DilocoError(Reason.LEARNER_GONE, "its stream broke")
    try:
        await _pass_on(engine, recovery, donation, hello, requests)
    except DilocoError as wrong:
        error = wrong
        raise
    finally:
        # A complete donation is already over, so it is not reported as failed.
        if not donation.over.done() and not engine.closed:
            engine.handle(
                ev.DonationFailed(
                    recovery_id=recovery.recovery_id,
                    learner_id=donation.learner_id,
                    reason=error.reason,
                    message=error.message,
                )
            )


async def _pass_on(
    engine: Engine,
    recovery: RecoveryBuffer,
    donation: Donation,
    hello: pb.RecoverHello,
    requests: AsyncIterator[pb.RecoverRequest],
) -> None:
    iterator = aiter(requests)
    if hello.pending:
        hello = await _final_hello(engine, recovery, donation, iterator)
    _check(engine, donation, hello)
    header = pb.RecoverHeader(
        donor_id=donation.learner_id, clock=hello.clock, encoding=hello.encoding
    )
    if hello.HasField("lanes"):
        if not 0 < hello.lanes.count <= recovery.lanes.most:
            raise malformed(f"{hello.lanes.count} lanes, but {recovery.lanes.most} were offered")
        header.lanes.CopyFrom(hello.lanes)
        header.lanes.shard_addresses[:] = recovery.lanes.addresses
    await _offer(engine, recovery, donation, pb.RecoverResponse(header=header))
    expected = hello.encoding.payload_bytes
    num_bytes = 0
    yielder = Yielder(engine.state, engine.clock)
    while num_bytes < expected:
        request = await _next_request(iterator, donation)
        if request is None:
            raise DilocoError(
                Reason.TRUNCATED, f"inner state ends at byte {num_bytes} of {expected}"
            )
        chunk = _chunk(request, num_bytes, expected)
        size = len(chunk.data)
        if not (hello.HasField("lanes") and recovery.lanes.is_in_site):
            released = _bytes_released(hello, num_bytes, size)
            on_wait = partial(_progressed, engine, recovery)
            await first_of(
                yielder.wait(released / _bytes_per_round(engine), on_wait), donation.over
            )
            _count(engine, donation.learner_id, recovery.learner_id, round(released))
        await _offer(engine, recovery, donation, pb.RecoverResponse(chunk=chunk))
        num_bytes += size
    donation.end(DilocoError(Reason.RECOVERY_VOID, "everything was sent"))
    recovery.mark_whole()
    _progressed(engine, recovery)


def _count(engine: Engine, donor_id: str, recipient_id: str, num_bytes: int) -> None:
    """Adds inner state that passes through the hub to the traffic of both learners' sites."""
    if (site := engine.sites.of(donor_id)) is not None:
        site.bytes_up += num_bytes
    if (site := engine.sites.of(recipient_id)) is not None:
        site.bytes_sent += num_bytes


def _bytes_released(hello: pb.RecoverHello, offset: int, size: int) -> float:
    """Returns how many bytes travel as a result of forwarding a chunk.

    With lanes, a chunk holds the digests of windows, and those windows then travel too.
    """
    lanes = hello.lanes
    if offset < lanes.header_bytes:
        return size
    return size * (1 + lanes.data_bytes / (hello.encoding.payload_bytes - lanes.header_bytes))


def _bytes_per_round(engine: Engine) -> float:
    """Returns the lowest speed of a recovery, in bytes per round: the size of one update."""
    state = engine.state
    newest = engine.updates.newest_update(state.fragment_of(state.committed))
    return max(engine.fragments.update_bytes(newest), 1) if newest else math.inf


async def _next_request(
    requests: AsyncIterator[pb.RecoverRequest], donation: Donation
) -> pb.RecoverRequest | None:
    """Returns the donor's next message, or None at the end. Raises if the donation is over."""
    request = await first_of(anext(requests, None), donation.over)
    if donation.over.done():
        raise donation.over.result()
    return request


async def _final_hello(
    engine: Engine,
    recovery: RecoveryBuffer,
    donation: Donation,
    requests: AsyncIterator[pb.RecoverRequest],
) -> pb.RecoverHello:
    """Reports a donor's notices to the core until the hello that describes its copy arrives."""
    while (request := await _next_request(requests, donation)) is not None:
        if request.HasField("hello") and not request.hello.pending:
            if engine.tape is not None:
                trace = request.hello.trace
                engine.tape.on_trace(donation.learner_id, donation.incarnation, trace)
            return request.hello
        if not request.HasField("copying"):
            raise malformed("a pending hello is followed by neither a notice nor the final hello")
        engine.handle(
            ev.DonationProgressed(
                recovery_id=recovery.recovery_id, learner_id=donation.learner_id, is_copying=True
            )
        )
    raise DilocoError(Reason.TRUNCATED, "the stream ended before the inner state was copied")


def _check(engine: Engine, donation: Donation, hello: pb.RecoverHello) -> None:
    """Refuses a donor that has no inner state, or not the requested one."""
    encoding = hello.encoding
    known = tuple(hello.clock.known_global_steps)
    if not encoding.payload_bytes:
        raise DilocoError(Reason.NO_DONOR, "the donor has no inner state")
    if len(known) != len(donation.known) or any(
        a < b for a, b in zip(known, donation.known, strict=True)
    ):
        raise malformed("the inner state is older than the requested versions")
    if encoding.codec != INNER_STATE_CODEC:
        raise DilocoError(
            Reason.CODEC_MISMATCH,
            f"encoded as {encoding.codec[:40]!r}; expected {INNER_STATE_CODEC}",
        )
    assert engine.layout is not None, "there are learners"
    limit = inner_state_limit(engine.layout)
    if encoding.payload_bytes > limit:
        raise DilocoError(
            Reason.OVERSIZED, f"{encoding.payload_bytes} bytes of inner state, at most {limit}"
        )


def _chunk(request: pb.RecoverRequest, offset: int, expected: int) -> types_pb2.Chunk:
    if request.WhichOneof("kind") != "chunk":
        raise malformed("only chunks may follow the hello that describes the inner state")
    chunk = request.chunk
    size = len(chunk.data)  # every access copies
    if not 0 < size <= CHUNK_BYTES or chunk.offset_bytes != offset:
        raise malformed(f"a chunk of {size} bytes at {chunk.offset_bytes}, not {offset}")
    if offset + size > expected:
        raise DilocoError(
            Reason.OVERSIZED, f"the inner state exceeds the announced {expected} bytes"
        )
    return chunk


async def _offer(
    engine: Engine, recovery: RecoveryBuffer, donation: Donation, message: pb.RecoverResponse
) -> None:
    """Forwards a message, and reports progress or a full buffer to the core."""
    if recovery.is_full:
        _progressed(engine, recovery)
    await recovery.offer(donation, message)
    _progressed(engine, recovery)


def _progressed(engine: Engine, recovery: RecoveryBuffer) -> None:
    if recovery.donation is not None:
        engine.handle(
            ev.DonationProgressed(
                recovery_id=recovery.recovery_id,
                learner_id=recovery.donation.learner_id,
                is_blocked=recovery.is_full,
                is_whole=recovery.is_whole,
            )
        )
