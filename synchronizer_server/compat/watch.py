"""Decodes a ``WatchRequest`` into one of its seven operations.

Release 0.1.0 knew only `Subscription` and `PayloadFetch`. Each later operation is selected by a
further field of the same request, beside an empty ``fetch``. A hub that lacks the operation then
sees the fetch of an unknown update, and sends nothing. Give a new operation an RPC of its own.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from decoupled_diloco.codecs import agreed_chunk_bytes
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.types_pb2 import FragmentVersion, UpdateName


class Subscription(NamedTuple):
    """Asks for the updates that the watcher lacks, and then for every new version.

    Attributes:
        held: the versions that it has.
        candidates: the digests of values that it has of other fragments, which may be published.
        fetches_ranges: whether it fetches updates from shards or relays itself.
        fetches_parts: whether it is an island that fetches them in parts, also from the leader.
        wants_one_caught_up: whether it needs only the first `CaughtUp`.
        max_chunk_bytes: the largest chunk that both sides accept.
        transfer_id: the number by which its stripes find this stream; 0 without stripes.
        num_stripes: the stripes that it is opening now.
    """

    held: Sequence[FragmentVersion]
    candidates: Sequence[FragmentVersion]
    fetches_ranges: bool
    fetches_parts: bool
    wants_one_caught_up: bool
    max_chunk_bytes: int
    transfer_id: int
    num_stripes: int


class PayloadFetch(NamedTuple):
    """Asks for the payload of one retained update. With an empty name, it only tests the route."""

    name: UpdateName


class RangeFetch(NamedTuple):
    """Asks for the updates of one range or part.

    Attributes:
        watcher_id: the caller.
        wanted: the elements and the versions.
        max_chunk_bytes: the largest chunk that both sides accept.
        transfer_id, num_stripes: see `Subscription`.
        received: the request, whose unknown fields a newer shard may understand.
    """

    watcher_id: str
    wanted: pb.RangeRequest
    max_chunk_bytes: int
    transfer_id: int
    num_stripes: int
    received: pb.WatchRequest

    def for_shard(self) -> pb.WatchRequest:
        """Returns the request that a leader passes on. The caller's stripes end at the leader."""
        request = pb.WatchRequest()
        request.CopyFrom(self.received)
        request.ClearField("transfer_id")
        return request


class StripeQuery:
    """Asks how many stripes the hub allows."""


class Stripe(NamedTuple):
    """Opens a stripe, numbered from 1, of the stream with the same ``transfer_id``."""

    transfer_id: int
    number: int


class CutLoan(NamedTuple):
    """Borrows, renews or returns a cut.

    Attributes:
        watcher_id: the reader's name.
        reader_id: the random number that all requests of one loan share.
        held: the versions that the reader has, which the hub need not keep.
        ends: whether it returns the cut.
    """

    watcher_id: str
    reader_id: int
    held: Sequence[FragmentVersion]
    ends: bool


class SeedQuery:
    """Asks how far the upload of the first model is."""


Operation = Subscription | PayloadFetch | RangeFetch | StripeQuery | Stripe | CutLoan | SeedQuery


def decode_watch(request: pb.WatchRequest, *, lends_cuts: bool) -> Operation:
    """Returns the operation that a request selects.

    Args:
        request: the request.
        lends_cuts: False to overlook a `CutLoan`, as a release without cuts does.

    Raises:
        DilocoError: MALFORMED.
    """
    # Some roles may only open stripes, so a stripe's request must not ask for anything else.
    if request.stripe and (request.reader_id or request.asks_for_seed):
        raise malformed("a watch that opens a stripe also asks for a cut or for the seed")
    if request.asks_for_stripes:
        return StripeQuery()
    if request.stripe:
        return Stripe(request.transfer_id, request.stripe)
    if request.asks_for_seed:
        return SeedQuery()
    if request.reader_id and lends_cuts:
        return CutLoan(request.watcher_id, request.reader_id, request.held, request.ends_cut)
    if request.HasField("range"):
        return RangeFetch(
            watcher_id=request.watcher_id,
            wanted=request.range,
            max_chunk_bytes=agreed_chunk_bytes(request.max_chunk_bytes),
            transfer_id=request.transfer_id,
            num_stripes=request.num_stripes,
            received=request,
        )
    if request.HasField("fetch"):
        return PayloadFetch(request.fetch)
    return Subscription(
        held=request.held,
        candidates=request.guessed,
        fetches_ranges=request.fetches_ranges,
        fetches_parts=request.fetches_parts,
        wants_one_caught_up=request.wants_one_caught_up,
        max_chunk_bytes=agreed_chunk_bytes(request.max_chunk_bytes),
        transfer_id=request.transfer_id,
        num_stripes=request.num_stripes,
    )
