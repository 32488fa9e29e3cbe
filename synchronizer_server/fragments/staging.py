"""Assembles the payload of a push from its messages, on the leader or on a shard."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

from decoupled_diloco.codecs import MAX_PARTS, Stager, codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import SLAB
from synchronizer_server.core.events import PushKey, SeedProgressed
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_PER_PEER, StreamLimits
from synchronizer_server.tasks import interrupted_by

_KINDS: Final = (
    pb.PUSH_KIND_SEED,
    pb.PUSH_KIND_OUTER_GRADIENT,
    pb.PUSH_KIND_RANGE,
    pb.PUSH_KIND_PART,
)


def most_pushes(overlap: int) -> int:
    """Returns the number of push streams that one learner may have open."""
    return max(MAX_PER_PEER, 4 * overlap + 8)


def stream_kind(header: pb.PushHeader) -> str:
    """Returns the kind under which a range or a part counts towards `most_pushes`."""
    return f"shard {header.shard} part {header.part} push"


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
    if header.part >= MAX_PARTS:
        raise malformed(f"part {header.part} of a push; there are at most {MAX_PARTS}")
    return key, header


def resumption(transfer: PendingPush, clock: types_pb2.Clock | None = None) -> pb.PushResponse:
    """Returns a request to resume. Staged bytes are kept until the core drops the push."""
    return pb.PushResponse(
        outcome=pb.PUSH_OUTCOME_RESUME,
        reason=str(Reason.OFFSET_MISMATCH),
        staged_bytes=transfer.stager.num_bytes if transfer.stager else 0,
        clock=clock,
    )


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
    if encoding.parts:
        _check_parts(encoding, fragment)
        return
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


def check_ranges(header: pb.PushHeader, ranges: Sequence[Range], codec_name: str) -> None:
    """Validates the encodings of a push that comes in ranges. Raises as `check_encoding`."""
    if len(header.ranges) != len(ranges):
        raise malformed(f"a push with {len(header.ranges)} ranges; its fragment has {len(ranges)}")
    for part, encoding in zip(ranges, header.ranges, strict=True):
        check_encoding(encoding, codec_name, header.fragment, part.num_elements)
    whole = header.encoding
    num_bytes = sum(x.payload_bytes for x in header.ranges)
    if num_bytes != whole.payload_bytes or any(x.codec != whole.codec for x in header.ranges):
        raise malformed("the ranges of a push do not add up to its encoding")


def _check_parts(encoding: types_pb2.Encoding, fragment: int) -> None:
    parts = encoding.parts
    if len(parts) > MAX_PARTS or any(x.parts or not x.num_elements for x in parts):
        raise malformed(f"a push has more than {MAX_PARTS} parts, or nested or empty ones")
    sums = sum(x.num_elements for x in parts), sum(x.payload_bytes for x in parts)
    if sums != (encoding.num_elements, encoding.payload_bytes):
        raise malformed("the parts of a push do not add up to its encoding")
    if any(x.num_elements % SLAB for x in parts[:-1]):
        raise malformed("a part of a push does not consist of whole slabs")
    for part in parts:
        check_encoding(part, encoding.codec, fragment, part.num_elements)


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
    if transfer.answer.done():
        return True
    with interrupted_by(transfer.answer):
        async for request in requests:
            if transfer.answer.done() or transfer.streams != stream:
                break
            stager = transfer.stager
            chunk = chunk_of(request)
            assert stager is not None, "the stager exists until the push is answered"
            data = chunk.data  # every access copies
            if crosses_half(stager.num_received, len(data), transfer.encoding.payload_bytes):
                reach(FaultPoint.MID_PUSH)
            (stager.insert if in_any_order else stager.add)(chunk.offset_bytes, data)
            progressed(stager.num_received)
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
        raise _stalled(limit_s) from None


def seed_progressed(key: PushKey, num_bytes: int) -> SeedProgressed:
    """Returns the event for the bytes that have arrived of a fragment of the seed."""
    name, incarnation, _, fragment = key
    return SeedProgressed(
        learner_id=name, incarnation=incarnation, fragment=fragment, staged_bytes=num_bytes
    )


@asynccontextmanager
async def seed_deadline(
    key: PushKey, limit_s: float, handle: Callable[[SeedProgressed], object]
) -> AsyncIterator[Callable[[int], None]]:
    """Provides the function that reports the bytes of a seed that arrives on other streams.

    Raises:
        DilocoError: NO_PROGRESS if they do not grow for ``limit_s`` seconds.
    """
    staged = 0.0

    def progressed(num_bytes: int) -> None:
        nonlocal staged
        if num_bytes > staged and not limit.expired():
            staged = num_bytes
            limit.reschedule(asyncio.get_running_loop().time() + limit_s)
            handle(seed_progressed(key, num_bytes))

    try:
        async with asyncio.timeout(limit_s) as limit:
            yield progressed
    except TimeoutError:
        raise _stalled(limit_s) from None
    finally:
        staged = math.inf  # A late report must not touch the timeout.


def _stalled(limit_s: float) -> DilocoError:
    return DilocoError(Reason.NO_PROGRESS, f"no chunk of the push arrived within {limit_s:g} s")


def chunk_of(request: pb.PushRequest) -> types_pb2.Chunk:
    """Returns the chunk in a message.

    Raises:
        DilocoError: MALFORMED if the message is not a chunk.
    """
    if request.WhichOneof("kind") != "chunk":
        raise malformed("a push has more than one header")
    return request.chunk
