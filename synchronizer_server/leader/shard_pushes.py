"""Routes the ranges of a push to the shards, and reports the shards' verdict to the core.

A learner sends each range itself, to its shard or through the leader. A learner that does not
support shards sends the whole payload, which is split here.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial

from decoupled_diloco.codecs import Payload, cut_payload, get_codec, payload_digest
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.layout import Range
from decoupled_diloco.rpc.raw_chunks import raw_messages
from decoupled_diloco.rpc.wire import incarnation_to, malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import Version
from synchronizer_server.core import events as ev
from synchronizer_server.core.events import PushKey
from synchronizer_server.fragments.merger import Merger
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.staging import seed_deadline
from synchronizer_server.fragments.updates import without_values
from synchronizer_server.leader.dependencies import Dependencies
from synchronizer_server.shards.announcing import RangedPush
from synchronizer_server.shards.group import Group, Prepared
from synchronizer_server.shards.links import ShardLink
from synchronizer_server.shards.transfer import response_of

Parts = tuple[Sequence[types_pb2.Encoding], Sequence[Payload]]
"""The encodings and the payloads of a push's ranges."""


class ShardPushes:
    """The pushes that a leader's shards receive during one term.

    Args:
        deps: the engine's components.
        connected: returns the connection to the shards, or raises UNAVAILABLE.
        handle: feeds an event to the core.

    Attributes:
        expected: the pushes that have been announced to the shards.
    """

    def __init__(
        self,
        deps: Dependencies,
        connected: Callable[[], Group],
        handle: Callable[[ev.Event], object],
    ) -> None:
        self._deps = deps
        self._connected = connected
        self._handle = handle
        self.expected: dict[PendingPush, RangedPush] = {}

    def link_to(self, shard: int) -> ShardLink:
        """Returns the link to the shard that a learner names. Raises MALFORMED or UNAVAILABLE."""
        links = self._connected().links
        if shard >= len(links):
            raise malformed(f"a range of shard {shard}; there are {len(links)} shards")
        return links[shard]

    async def validate(
        self,
        transfer: PendingPush,
        encodings: Sequence[types_pb2.Encoding],
        on_progress: Callable[[int], None],
        payloads: Sequence[Payload] = (),
    ) -> bool:
        """Has the shards receive and validate a push, and notifies the core of the result.

        Args:
            transfer: the push.
            encodings: the encoding of each range.
            on_progress: called with the bytes that have arrived.
            payloads: the payload of each range, if the leader is to send them.

        Returns:
            Whether this call found the push valid.
        """
        key = transfer.key
        if transfer.answer.done() or transfer in self.expected:
            return False
        try:
            group = self._connected()
            push = self.expected[transfer] = group.expect(key, encodings, on_progress)
            await _arrive(group, key, push, (encodings, payloads))
            event: ev.Event = ev.PushStaged(
                key=key, norm=take_measures(transfer, push, self._deps.committer.merger)
            )
        except DilocoError as error:
            is_refused = error.reason is not Reason.UNAVAILABLE
            event = ev.PushFailed(
                key=key, reason=error.reason, message=error.message, refused=is_refused
            )
        # If the push was answered meanwhile, its key may already belong to a later push.
        if not transfer.answer.done():
            transfer.report(event)
        return isinstance(event, ev.PushStaged)

    async def cut(self, fragment: int, codec: str, payload: Payload) -> Parts:
        """Splits a payload into one payload per range. Raises DilocoError if it is invalid."""
        ranges = self._connected().ranges(fragment)
        return await self._deps.tensors_runner.submit(partial(_cut, codec, payload, ranges))

    async def store_seed(
        self,
        key: PushKey,
        encodings: Sequence[types_pb2.Encoding],
        payloads: Sequence[Payload] = (),
    ) -> None:
        """Has the shards store a fragment of the seed, unless another seeder took over.

        Raises:
            DilocoError: the payload is invalid or stalls; UNAVAILABLE if a shard is lost.
        """
        group = self._connected()
        limit_s = self._deps.settings.push_timeout_s
        with contextlib.ExitStack() as expecting:
            async with seed_deadline(key, limit_s, self._handle) as progressed:
                push = group.expect(key, encodings, progressed)
                expecting.callback(push.forget)
                await _arrive(group, key, push, (encodings, payloads))
            if self._deps.core.seed_refusal(key.learner_id, key.incarnation, key.fragment) is None:
                stored = group.prepare_seed(push)
                # Even if this call ends first, the leader must know what the shards wrote last.
                stored.add_done_callback(partial(self._stage_seed, key.fragment))
                if await asyncio.shield(stored) is None:
                    raise DilocoError(Reason.UNAVAILABLE, group.lost.result().message)

    def _stage_seed(self, fragment: int, stored: asyncio.Future[Prepared | None]) -> None:
        if not stored.cancelled() and (prepared := stored.result()) is not None:
            version = Version(self._deps.claim.term, 0, prepared.digest)
            self._deps.committer.stage_seed(fragment, without_values(version))


def take_measures(transfer: PendingPush, push: RangedPush, merger: Merger) -> float:
    """Records the norms and the sample of validated ranges, and returns the norm of their push.

    Raises:
        DilocoError: the push cannot be merged.
    """
    transfer.norms = merger.norms_from(transfer.key.fragment, push.squares)
    transfer.sample = push.sample
    return merger.check(transfer.norms)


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


def _cut(name: str, payload: Payload, ranges: Sequence[Range]) -> Parts:
    codec = get_codec(name)
    encodings = []
    payloads = []
    whole = codec.view(payload, ranges[-1].stop)
    for part in ranges:
        data = cut_payload(codec, whole.within(part.start, part.stop))
        encoding = types_pb2.Encoding(
            codec=name,
            num_elements=part.num_elements,
            payload_bytes=len(data),
            digest=payload_digest(data),
        )
        encodings.append(encoding)
        payloads.append(data)
    return encodings, payloads


async def _arrive(group: Group, key: PushKey, push: RangedPush, parts: Parts) -> None:
    """Sends the ranges that the leader holds, if any, and waits until all are validated."""
    for part, encoding, payload in zip(group.ranges(key.fragment), *parts, strict=False):
        header = pb.PushHeader(
            kind=pb.PUSH_KIND_RANGE,
            learner_id=key.learner_id,
            incarnation=incarnation_to(key.incarnation),
            global_step=key.global_step,
            fragment=key.fragment,
            encoding=encoding,
            shard=part.shard,
        )
        requests = (pb.PushRequest(header=header), *raw_messages(pb.PushRequest, payload))
        response = await _forward(group.links[part.shard], iter(requests))
        if response.outcome != pb.PUSH_OUTCOME_ACCEPTED:
            raise DilocoError(Reason.UNAVAILABLE, f"shard {part.shard} did not receive its range")
    await push.validate()


async def _forward(
    link: ShardLink, requests: AsyncIterator[pb.PushRequest] | Iterator[pb.PushRequest]
) -> pb.PushResponse:
    link.view.num_relayed += 1
    try:
        return await response_of(link.payloads.Push(requests))
    except DilocoError as error:
        why = f"shard {link.view.number}: {error.message}"
        raise DilocoError(Reason.UNAVAILABLE, why) from None
