"""Gets the ranges of a push to the shards, for a learner that does not send them there itself.

Such a learner either cannot reach a shard and sends its range through the leader, or does not
support shards and sends the whole payload, which is split here.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence

from decoupled_diloco.codecs import Payload, cut_payload, get_codec, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.raw_chunks import raw_messages
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.shards.announcing import RangedPush
from synchronizer_server.shards.links import ShardLink
from synchronizer_server.shards.transfer import response_of


def take_measures(transfer: PendingPush, push: RangedPush, merger: Merger) -> None:
    """Records the norms and the sample of validated ranges.

    Raises:
        DilocoError: the push cannot be merged.
    """
    transfer.norms = merger.norms_from(transfer.key.fragment, push.squares)
    transfer.sample = push.sample
    transfer.norm = merger.check(transfer.norms)


async def relay_range(
    link: ShardLink, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
) -> pb.PushResponse:
    """Passes a range on, chunk by chunk, for a learner that cannot reach its shard.

    Raises:
        DilocoError: UNAVAILABLE, with the shard's error.
    """
    errors = []

    async def passed_on() -> AsyncIterator[pb.PushRequest]:
        yield pb.PushRequest(header=header)
        try:
            async for request in requests:
                yield request
        except Exception as error:  # gRPC would only cancel the call
            errors.append(error)

    response = await _forward(link, passed_on())
    if errors:
        raise errors[0]
    return response


def cut_into(
    ranges: Sequence[Range], codec_name: str, payload: Payload
) -> list[tuple[types_pb2.Encoding, Payload]]:
    """Splits a payload into one payload per range. Raises DilocoError if it is invalid."""
    codec = get_codec(codec_name)
    whole = codec.view(payload, ranges[-1].stop)
    pieces = []
    for part in ranges:
        data = cut_payload(codec, whole.within(part.start, part.stop))
        encoding = types_pb2.Encoding(
            codec=codec_name,
            num_elements=part.num_elements,
            payload_bytes=len(data),
            digest=payload_digest(data),
        )
        pieces.append((encoding, data))
    return pieces


async def send_range(
    link: ShardLink, key: PushKey, encoding: types_pb2.Encoding, payload: Payload
) -> None:
    """Sends a range that has been announced to its shard. Raises DilocoError UNAVAILABLE."""
    shard = link.view.number
    header = pb.PushHeader(
        kind=pb.PUSH_KIND_RANGE,
        learner_id=key.learner_id,
        incarnation=incarnation_to(key.incarnation),
        global_step=key.global_step,
        fragment=key.fragment,
        encoding=encoding,
        shard=shard,
    )
    requests = (pb.PushRequest(header=header), *raw_messages(pb.PushRequest, payload))
    if (await _forward(link, iter(requests))).outcome != pb.PUSH_OUTCOME_ACCEPTED:
        raise DilocoError(Reason.UNAVAILABLE, f"shard {shard} did not receive its range")


async def _forward(
    link: ShardLink, requests: AsyncIterator[pb.PushRequest] | Iterator[pb.PushRequest]
) -> pb.PushResponse:
    link.view.num_relayed += 1
    try:
        return await response_of(link.payloads.Push(requests))
    except DilocoError as error:
        why = f"shard {link.view.number}: {error.message}"
        raise DilocoError(Reason.UNAVAILABLE, why) from None
