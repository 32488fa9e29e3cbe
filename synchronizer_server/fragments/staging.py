"""Assembles the payload of a push from its messages, on the leader or on a shard."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from decoupled_diloco.codecs import Stager, codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.layout import Layout
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.pending_pushes import PendingPush, PendingPushes
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_PER_PEER, StreamLimits

_KINDS: Final = (pb.PUSH_KIND_SEED, pb.PUSH_KIND_OUTER_GRADIENT, pb.PUSH_KIND_RANGE)


def most_pushes(overlap: int) -> int:
    """Returns the number of push streams that one learner may have open."""
    return max(MAX_PER_PEER, 4 * overlap + 8)


async def read_header(
    limits: StreamLimits, requests: AsyncIterator[pb.PushRequest]
) -> tuple[PushKey, pb.PushHeader]:
    """Reads and validates the first message of a push.

    Raises:
        DilocoError: MALFORMED; as `StreamLimits.first`.
    """
    first = await limits.first("push", requests)
    if first is None or first.WhichOneof("kind") != "header":
        raise malformed("a push does not begin with a header")
    header = first.header
    check_id(header.learner_id, "learner_id")
    key = PushKey(
        header.learner_id, incarnation_from(header.incarnation), header.global_step, header.fragment
    )
    if header.group != 0:
        raise malformed(f"a push to unknown group {header.group}")
    is_stripe = header.kind == pb.PUSH_KIND_STRIPE and header.transfer_id
    if not is_stripe and header.kind not in _KINDS:
        raise malformed(f"a push of unknown kind {header.kind}")
    return key, header


def resumption(transfer: PendingPush, clock: types_pb2.Clock | None = None) -> pb.PushResponse:
    """Returns a request to resume. Staged bytes are kept until the core drops the push."""
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_RESUME,
        reason=str(Reason.OFFSET_MISMATCH),
        staged_bytes=transfer.stager.num_bytes if transfer.stager else 0,
        clock=clock,
    )


def new_stager(
    pending_pushes: PendingPushes,
    layout: Layout,
    key: PushKey,
    encoding: types_pb2.Encoding,
    codec_name: str,
) -> Stager:
    """Validates an announced encoding, and returns a stager for the payload.

    Raises:
        DilocoError: the encoding is invalid, or there is no room. Nothing was allocated.
    """
    check_encoding(encoding, codec_name, key.fragment, layout.fragments[key.fragment].num_elements)
    if not pending_pushes.has_room(key.learner_id, encoding.payload_bytes):
        raise DilocoError(
            Reason.OUT_OF_MEMORY_BUDGET, "too many bytes are in flight; push again later"
        )
    return stager_for(encoding)


def stager_for(encoding: types_pb2.Encoding) -> Stager:
    """Returns the stager for an encoding that has passed `check_encoding`."""
    return Stager(encoding.payload_bytes, encoding.digest, encoding.payload_bytes, adopts=True)


def check_encoding(
    encoding: types_pb2.Encoding, codec_name: str, fragment: int, num_elements: int
) -> None:
    """Validates the announced encoding of a fragment or range of ``num_elements``.

    Raises:
        DilocoError: CODEC_MISMATCH, MALFORMED, TRUNCATED or OVERSIZED.
    """
    if encoding.codec != codec_in_force(codec_name, encoding.codec):
        raise DilocoError(
            Reason.CODEC_MISMATCH, f"encoded as {encoding.codec[:40]!r}; this run uses {codec_name}"
        )
    if encoding.num_elements != num_elements:
        raise DilocoError(
            Reason.MALFORMED,
            f"{encoding.num_elements} elements, but fragment {fragment} has {num_elements}",
        )
    low, high = get_codec(encoding.codec).payload_bounds(num_elements)
    if encoding.payload_bytes < low:
        raise DilocoError(
            Reason.TRUNCATED,
            f"{encoding.payload_bytes} bytes claimed; {encoding.codec} takes at least {low}",
        )
    if encoding.payload_bytes > high:
        raise DilocoError(
            Reason.OVERSIZED,
            f"{encoding.payload_bytes} bytes claimed; {encoding.codec} takes at most {high}",
        )


async def receive(
    transfer: PendingPush,
    requests: AsyncIterator[pb.PushRequest],
    progressed: Callable[[int], object],
    *,
    in_any_order: bool = False,
) -> bool:
    """Stages chunks until the stream ends or the push is answered.

    Calls ``progressed`` with the number of staged bytes after each chunk.

    Returns:
        False if another stream of the same push took over.

    Raises:
        DilocoError: a chunk is invalid.
    """
    transfer.streams += 1
    stream = transfer.streams

    async def stage() -> None:
        async for request in requests:
            if transfer.answer.done() or transfer.streams != stream:
                return
            stager, chunk = transfer.stager, chunk_of(request)
            assert stager is not None, "the stager exists until the push is answered"
            data = chunk.data  # every access copies
            if crosses_half(stager.num_received, len(data), transfer.encoding.payload_bytes):
                reach(FaultPoint.MID_PUSH)
            (stager.place if in_any_order else stager.add)(chunk.offset_bytes, data)
            progressed(stager.num_received)

    if not transfer.answer.done():
        staging = asyncio.ensure_future(stage())
        waiting: list[asyncio.Future[Any]] = [staging, transfer.answer]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            if staging.done():
                staging.result()
        finally:
            staging.cancel()
    return transfer.streams == stream


async def read_within(
    iterator: AsyncIterator[pb.PushRequest], limit_s: float
) -> pb.PushRequest | None:
    """Returns the next message, or None at the end of the stream.

    Raises:
        DilocoError: NO_PROGRESS if none arrives within ``limit_s`` seconds.
    """
    try:
        async with asyncio.timeout(limit_s):
            return await anext(iterator, None)
    except TimeoutError:
        raise DilocoError(
            Reason.NO_PROGRESS, f"no chunk of the push arrived within {limit_s:g} s"
        ) from None


def chunk_of(request: pb.PushRequest) -> types_pb2.Chunk:
    """Returns the chunk in a message.

    Raises:
        DilocoError: MALFORMED if the message is not a chunk.
    """
    if request.WhichOneof("kind") != "chunk":
        raise malformed("a push has more than one header")
    return request.chunk
