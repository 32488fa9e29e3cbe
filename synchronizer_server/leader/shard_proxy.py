"""Passes payloads between the shards and a learner that does not exchange them with those itself.

Such a learner either cannot reach a shard and sends or fetches its range through the leader, or
does not support shards and uses whole payloads, which are split and assembled here.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import partial

import numpy as np

from decoupled_diloco import memory
from decoupled_diloco.codecs import Payload, cut_payload, get_codec, payload_digest
from decoupled_diloco.compat import watch
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Coded
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.range_updates import RangeUpdate, range_request
from decoupled_diloco.rpc.raw_chunks import raw_messages
from decoupled_diloco.rpc.wire import incarnation_to
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import Update
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.shards.group import Group
from synchronizer_server.shards.links import RangedPush, ShardLink
from synchronizer_server.shards.transfer import response_of, responses_of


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


def relay_fetch(link: ShardLink, request: pb.FetchRangeRequest) -> AsyncGenerator[pb.WatchResponse]:
    """Fetches a range from its shard, chunk by chunk. Raises the shard's DilocoError."""
    responses = responses_of(link.payloads.FetchRange(request))
    return watch.stream(responses, request, lambda older: responses_of(link.payloads.Watch(older)))


async def whole_update(
    term: LeaderTerm, group: Group, fragment: int, held: Version | None
) -> Update:
    """Assembles one update from the shards' ranges, for `Fragments.updates_for`.

    Raises:
        DilocoError: a shard is missing or has moved on.
    """
    gather = partial(_gather, term, group)
    newest = term.updates.newest_update(fragment)
    # The leader's updates have no values, so this one does not know the fragment's length.
    full = replace(term.updates.full(fragment), num_elements=term.merger.num_elements(fragment))
    if newest is not None and newest.base == held and (delta := await gather(newest)):
        return delta
    whole = await gather(full)
    assert whole is not None, "a shard sends the whole range to a watcher without any"
    return whole


async def _gather(term: LeaderTerm, group: Group, update: Update) -> Update | None:
    """Returns an update with its payload, or None if a shard no longer has it in that form."""
    codec = get_codec(update.codec)
    size = update.num_elements
    plain = memory.empty(codec.format.num_bytes(size), np.uint8).data
    whole = Coded.of(codec.format, size, plain)
    for part in group.ranges(update.fragment):
        request = range_request("leader", update.fragment, part.shard, update.base, update.result)
        received = RangeUpdate(part)
        async with aclosing(relay_fetch(group.links[part.shard], request)) as stream:
            async for response in stream:
                received.take(response)
        if received.is_full != (update.base is None):
            return None
        if not await term.tensors_runner.submit(partial(_put, received, whole)):
            return None
    compress = term.codecs.compresses(update.codec)
    payload = await term.tensors_runner.submit(partial(codec.pack, plain, size, compress=compress))
    return replace(update, payload=payload, known_digest=b"")


def _put(received: RangeUpdate, whole: Coded) -> bool:
    """Copies a range into a whole vector, if it came as one payload in the same format."""
    received.check_complete()
    source, *others = (x.buffers for x in received.vectors())
    target = whole.within(received.part.start, received.part.stop).buffers
    if others or (source.kind, source.block) != (target.kind, target.block):
        return False
    target.scales[:] = source.scales
    target.codes[:] = source.codes
    return True
