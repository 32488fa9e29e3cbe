"""Sends one push, over several connections if one alone may not fill a long link.

The push's *main stream* carries the header and receives the answer. Each extra connection carries a
stripe. Every stream sends the next chunk when it is ready for one, so a faster connection carries
more. The main stream stays open until the stripes are confirmed, and repeats the chunks of any
unconfirmed stripe. A lost stripe therefore does not fail the push.
"""

import asyncio
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.fault_points import FaultPoint, crosses_half, reach
from decoupled_diloco.rpc.extra_connections import ExtraConnection, extra_connections
from decoupled_diloco.rpc.raw_chunks import raw_message
from decoupled_diloco.rpc.stripes import STRIPE_CHUNK_BYTES, new_transfer_id
from decoupled_diloco.tasks import cancel
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from learner_client.sync.uplink import Upload
from learner_client.transport.grpc import Transport

PATIENCE_S: Final = 0.5
"""Seconds to wait for confirmations after the last chunk, in addition to `_ROUND_TRIPS`."""

_ROUND_TRIPS: Final = 6
_MAX_PUSHES: Final = 3
"""Pushes that are striped at once. Their streams fit the lowest ``max_peer_streams``."""


@dataclass(slots=True, eq=False)
class _Stripe:
    extra: ExtraConnection
    unconfirmed: set[int] = field(default_factory=set)
    """Offsets of the chunks that it has sent, until the synchronizer confirms them."""


class StripedPush:
    """Sends a push from its header's offset on.

    Args:
        header: the push's header, in which it sets the ``transfer_id``.
        payload: the whole payload.
        first_bytes: size of a small first chunk; 0 for none.
        upload: receives the progress.
    """

    def __init__(
        self, header: pb.PushHeader, payload: Payload, first_bytes: int, upload: Upload
    ) -> None:
        self._header = header
        self._payload = memoryview(payload)
        self._first_bytes = first_bytes
        self._upload = upload
        self._stripes: dict[asyncio.Task[None], _Stripe] = {}
        self._is_repeating = False
        self._is_over = False

    async def run(self, transport: Transport, max_stripes: int) -> pb.PushResponse:
        """Returns the answer. Raises DilocoError if the main stream, on ``transport``, fails."""
        pool = extra_connections(transport)
        num_bytes = len(self._payload) - self._header.offset_bytes
        offered = [] if pool is None else await pool.choose(num_bytes, max_stripes)
        # A connection rests for a while after a failure.
        extras = [x for x in offered if not x.rest_left_s and x.num_pushes < _MAX_PUSHES]
        patience_s = PATIENCE_S + (0 if pool is None else _ROUND_TRIPS * pool.round_trip_s)
        self._chunk_bytes = STRIPE_CHUNK_BYTES if extras else self._upload.chunk_bytes
        start = self._header.offset_bytes + self._first_bytes
        offsets = range(start, len(self._payload), self._chunk_bytes)
        # All streams draw from this one iterator, so each chunk goes to exactly one.
        self._shared_offsets = _deal_offsets(offsets, self._upload)
        if not extras:
            return await transport.push(self._main_requests(patience_s))
        self._header.transfer_id = new_transfer_id()
        for extra in extras:
            stripe = _Stripe(extra)
            self._stripes[asyncio.create_task(self._send_stripe(stripe))] = stripe
            extra.num_pushes += 1
        try:
            response = await transport.push(self._main_requests(patience_s))
            for task, stripe in self._stripes.items():
                if self._is_repeating and not task.done():
                    stripe.extra.record_failure("a stripe of a push was not confirmed in time")
            return response
        finally:
            self._is_over = True
            for extra in extras:
                extra.num_pushes -= 1
            await cancel(*self._stripes)

    async def _main_requests(self, patience_s: float) -> AsyncGenerator[pb.PushRequest]:
        yield pb.PushRequest(header=self._header)
        if self._first_bytes and self._header.offset_bytes < len(self._payload):
            yield self._build_chunk(self._header.offset_bytes, self._first_bytes)
            self._upload.record_progress()
        for offset in self._shared_offsets:
            yield self._build_chunk(offset)
        if not self._stripes:
            return
        await asyncio.wait(self._stripes, timeout=patience_s)
        self._is_repeating = True
        stripes = self._stripes.values()
        # A broken stream loses its last chunks, so those are repeated first. The synchronizer
        # answers as soon as it has every byte.
        for offset in sorted((x for stripe in stripes for x in stripe.unconfirmed), reverse=True):
            # A stripe may have been confirmed since the list was made.
            if not self._is_over and any(offset in stripe.unconfirmed for stripe in stripes):
                yield self._build_chunk(offset)

    async def _send_stripe(self, stripe: _Stripe) -> None:
        """Runs one stripe. Unless it is accepted, its chunks remain for the main stream."""
        requests = self._stripe_requests(stripe)
        try:
            response = await stripe.extra.calls.ask(lambda link: link.synchronizer.Push(requests))
        except DilocoError as error:
            stripe.extra.record_failure(error)
            return
        if response.outcome == pb.PUSH_OUTCOME_ACCEPTED:
            stripe.unconfirmed.clear()
            stripe.extra.record_success()

    async def _stripe_requests(self, stripe: _Stripe) -> AsyncGenerator[pb.PushRequest]:
        main = self._header
        yield pb.PushRequest(
            header=pb.PushHeader(
                kind=pb.PUSH_KIND_STRIPE,
                learner_id=main.learner_id,
                incarnation=main.incarnation,
                global_step=main.global_step,
                fragment=main.fragment,
                shard=main.shard,
                transfer_id=main.transfer_id,
            )
        )
        for offset in self._shared_offsets:
            stripe.unconfirmed.add(offset)
            yield self._build_chunk(offset)

    def _build_chunk(self, offset: int, num_bytes: int = 0) -> pb.PushRequest:
        data = self._payload[offset : offset + (num_bytes or self._chunk_bytes)]
        if crosses_half(offset, len(data), len(self._payload)):
            reach(FaultPoint.MID_PUSH)  # Tests may inject a fault here.
        return raw_message(pb.PushRequest, offset, data)


def _deal_offsets(offsets: range, upload: Upload) -> Iterator[int]:
    """Yields the offset of each chunk, to whichever stream is ready for one."""
    for offset in offsets:
        yield offset
        upload.record_progress()
    upload.record_sent()
