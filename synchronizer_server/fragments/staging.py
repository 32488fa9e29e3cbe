"""Decodes the header of a push and assembles its payload, on the leader or on a shard.

A payload is one range for each shard, or a single range without shards, and a range may come in
parts. `decode_payload` checks all these forms and returns them as one list. Whichever stream then
carries a payload, a range or a part, `receive` reads it.
"""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from decoupled_diloco.codecs import MAX_PARTS, Stager, codec_in_force, get_codec
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.wire import incarnation_from, malformed
from decoupled_diloco.tasks import interrupted_by
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import SLAB
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_PER_PEER, MAX_STRIPES, StreamLimits
from synchronizer_server.rpc.stripes import StripedPushes

PAYLOAD_KINDS: Final = (pb.PUSH_KIND_RANGE, pb.PUSH_KIND_PART, pb.PUSH_KIND_STRIPE)
"""The kinds of stream that only carry a payload, whose push has its header on another one."""

_KINDS: Final = (pb.PUSH_KIND_SEED, pb.PUSH_KIND_OUTER_GRADIENT, *PAYLOAD_KINDS)


def hold_stream(
    limits: StreamLimits, header: pb.PushHeader, overlap: int
) -> AbstractContextManager[None]:
    """Counts a push's stream while it is open. Raises as `StreamLimits.hold`."""
    if header.kind == pb.PUSH_KIND_STRIPE:
        return limits.hold("stripe", header.learner_id, MAX_STRIPES)
    part = f"shard {header.shard} part {header.part} " if header.kind in PAYLOAD_KINDS else ""
    return limits.hold(f"{part}push", header.learner_id, max(MAX_PER_PEER, 4 * overlap + 8))


async def read_header(
    limits: StreamLimits, requests: AsyncIterator[pb.PushRequest]
) -> tuple[PushKey, pb.PushHeader]:
    """Reads and validates the first message of a push.

    Raises:
        DilocoError: MALFORMED; as `StreamLimits.first`.
    """
    header = (await limits.opening("push", requests, "a push", "header")).header
    name = check_id(header.learner_id, "learner_id")
    key = PushKey(name, incarnation_from(header.incarnation), header.global_step, header.fragment)
    if header.group != 0:
        raise malformed(f"a push to unknown group {header.group}")
    if header.kind not in _KINDS or (header.kind == pb.PUSH_KIND_STRIPE and not header.transfer_id):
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


def check_encoding(
    encoding: types_pb2.Encoding, codec_name: str, fragment: int, num_elements: int
) -> None:
    """Validates the announced encoding of a fragment or range of ``num_elements``.

    Raises:
        DilocoError: CODEC_MISMATCH, MALFORMED, TRUNCATED or OVERSIZED.
    """
    if encoding.codec != codec_in_force(codec_name, encoding.codec):
        why = f"encoded as {encoding.codec[:40]!r}; this run uses {codec_name}"
        raise DilocoError(Reason.CODEC_MISMATCH, why)
    if encoding.num_elements != num_elements:
        why = f"{encoding.num_elements} elements, but fragment {fragment} has {num_elements}"
        raise DilocoError(Reason.MALFORMED, why)
    if encoding.parts:
        _check_parts(encoding, fragment)
        return
    low, high = get_codec(encoding.codec).payload_bounds(num_elements)
    if not low <= (size := encoding.payload_bytes) <= high:
        reason = Reason.TRUNCATED if size < low else Reason.OVERSIZED
        bound = f"at least {low}" if size < low else f"at most {high}"
        raise DilocoError(reason, f"{size} bytes claimed; {encoding.codec} takes {bound}")


def is_inline(header: pb.PushHeader) -> bool:
    """Whether one whole payload follows a header, or each range or part has a stream of its own."""
    return not (header.ranges or header.encoding.parts)


def decode_payload(
    header: pb.PushHeader, ranges: Sequence[Range], codec_name: str
) -> Sequence[types_pb2.Encoding]:
    """Returns the encoding of each range, with its parts. Raises as `check_encoding`."""
    whole = header.encoding
    if not header.ranges:
        check_encoding(whole, codec_name, header.fragment, ranges[-1].stop)
        return [whole]
    if len(header.ranges) != len(ranges):
        raise malformed(f"a push with {len(header.ranges)} ranges; its fragment has {len(ranges)}")
    for part, encoding in zip(ranges, header.ranges, strict=True):
        check_encoding(encoding, codec_name, header.fragment, part.num_elements)
    num_bytes = sum(encoding.payload_bytes for encoding in header.ranges)
    if num_bytes != whole.payload_bytes or any(x.codec != whole.codec for x in header.ranges):
        raise malformed("the ranges of a push do not add up to its encoding")
    return header.ranges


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
    header: pb.PushHeader,
    requests: AsyncIterator[pb.PushRequest],
    stripes: StripedPushes,
    progressed: Callable[[int], object],
) -> memoryview | None:
    """Stages the chunks of one stream and its stripes, after `check_encoding` has passed.

    ``progressed`` gets the number of staged bytes after each chunk.

    Returns:
        The verified payload. None if the push has been answered, or if its sender must resume. A
        stream that ends early is not an error, because a broken connection looks the same.

    Raises:
        DilocoError: a chunk is invalid, or the payload does not match its digest.
    """
    if transfer.answer.done():
        return None
    size = transfer.encoding.payload_bytes
    if (stager := transfer.stager) is None:
        stager = transfer.stager = Stager(size, transfer.encoding.digest, size, adopts=True)
    if header.offset_bytes != stager.num_bytes:
        return None
    transfer.streams += 1
    stream = transfer.streams

    def is_over() -> bool:
        # A sender resumes as soon as it sees a break, which may be before this stream does.
        return transfer.answer.done() or transfer.streams != stream

    # A single stream that resumes a striped push fills the gaps, and may then end early too.
    is_striped = bool(header.transfer_id) or stager.num_received != stager.num_bytes
    source: AbstractContextManager[AsyncIterator[pb.PushRequest]] = nullcontext(requests)
    if is_striped:
        source = stripes.merging(transfer.key, header, requests, lambda: stager.is_whole)
    with source as chunks, interrupted_by(transfer.answer):
        async for request in chunks:
            if is_over():
                break
            if request.WhichOneof("kind") != "chunk":
                raise malformed("a push has more than one header")
            chunk = request.chunk
            data = chunk.data  # every access copies
            if transfer.key.global_step and crosses_half(stager.num_received, len(data), size):
                reach(FaultPoint.MID_PUSH)
            (stager.insert if is_striped else stager.add)(chunk.offset_bytes, data)
            progressed(stager.num_received)
    return None if is_over() or not stager.is_whole else stager.finish()
