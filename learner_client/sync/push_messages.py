"""Encodes and sends resumable pushes of outer gradients and initial parameters.

A push travels as a header and then chunks. The header always goes to the leader. If the
synchronizer has shards, each shard receives one range of the fragment. In an island, each rank
sends its own part of a range.
"""

import copy
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from decoupled_diloco.codecs import Payload, get_codec, payload_digest
from decoupled_diloco.kernels import Floats, Sum, Vector
from decoupled_diloco.layout import MAX_SHARDS, Fragment, Range
from decoupled_diloco.layout.ranges import cut_fragment
from decoupled_diloco.rpc.wire import malformed
from decoupled_diloco.v1 import synchronizer_pb2, types_pb2
from learner_client.sync.striped_push import StripedPush
from learner_client.sync.uplink import Upload
from learner_client.transport.grpc import Transport

SMALL_CHUNK_BYTES: Final = 1024
"""Size of a small first chunk, which arrives together with the header on any link.

The synchronizer sees only whole chunks, and extends a push's deadline only after receiving one.
"""


class RangePayload(NamedTuple):
    """An encoded range of a push, or a part of one.

    Attributes:
        shard: the shard that it goes to.
        address: the shard's address; empty if the leader has no shards.
        encoding: describes the payload.
        payload: the bytes.
        part: its index among the parts of the range; None for a whole range.
        may_stripe: whether it may cross a long link on several connections.
        num_shards: the number of shards to which its sender uploads at the same time.
    """

    shard: int
    address: str
    encoding: types_pb2.Encoding
    payload: Payload
    part: int | None = None
    may_stripe: bool = True
    num_shards: int = 1


@dataclass(frozen=True, slots=True)
class Ranges:
    """The payload of a push to a synchronizer with shards. Its length is in bytes."""

    parts: tuple[RangePayload, ...]

    def __len__(self) -> int:
        return sum(len(x.payload) for x in self.parts)


@dataclass(frozen=True, slots=True)
class Parts:
    """The payload of a push, held by the ranks of an island. Its length is in bytes.

    Attributes:
        ranges: the encoding of each shard's range; none without shards.
        num_bytes: its size.
        upload: sends all parts. It takes ``addresses``, the `Routes`, the header and an `Upload`.
        addresses: the address of each shard; none without shards.
    """

    ranges: Sequence[types_pb2.Encoding]
    num_bytes: int
    upload: Callable[..., Coroutine[Any, Any, None]]
    addresses: Sequence[str] = ()

    def __len__(self) -> int:
        return self.num_bytes


Body = Payload | Ranges | Parts
"""What follows the header of a push, or travels beside it."""


def redirect(body: Body, addresses: Sequence[str]) -> Ranges | Parts:
    """Readdresses a payload from a site's relay to the shards themselves. Raises MALFORMED."""
    num_shards = count_shards(addresses)
    if isinstance(body, Parts) and len(body.addresses) <= num_shards:
        return replace(body, addresses=tuple(addresses))
    if isinstance(body, Ranges) and all(x.shard < num_shards for x in body.parts):
        return Ranges(tuple(x._replace(address=addresses[x.shard]) for x in body.parts))
    raise malformed("the leader redirects a push to other shards than it has")


def count_shards(addresses: Sequence[str]) -> int:
    """Returns the number of the shards that a leader names. Raises MALFORMED."""
    if len(addresses) > MAX_SHARDS:
        raise malformed(f"the leader names {len(addresses)} shards")
    return len(addresses)


def ranges_at(fragment: Fragment, addresses: Sequence[str]) -> tuple[Range, ...]:
    """Returns a fragment's ranges for those shards, or one range without any. Raises MALFORMED."""
    return cut_fragment(fragment.index, fragment.num_elements, count_shards(addresses) or 1)


def encode(
    vector: Vector | Sum,
    codec: str,
    *,
    residual: Floats | None = None,
    compress: bool = True,
) -> tuple[types_pb2.Encoding, Payload]:
    """Like `Codec.encode`, but also returns the payload's description."""
    payload = get_codec(codec).encode(vector, residual=residual, compress=compress)
    encoding = types_pb2.Encoding(
        codec=codec,
        num_elements=len(vector),
        payload_bytes=len(payload),
        digest=payload_digest(payload),
    )
    return encoding, payload


def encode_for(
    addresses: Sequence[str],
    fragment: Fragment,
    encode_part: Callable[[slice], tuple[types_pb2.Encoding, Payload]],
) -> tuple[types_pb2.Encoding, Payload | Ranges]:
    """Encodes a fragment range by range for the shards at ``addresses``, or whole without any."""
    if not addresses:
        return encode_part(slice(None))
    parts = tuple(
        RangePayload(
            shard_range.shard,
            addresses[shard_range.shard],
            *encode_part(slice(shard_range.start, shard_range.stop)),
            num_shards=len(addresses),
        )
        for shard_range in ranges_at(fragment, addresses)
    )
    return combine_encodings([x.encoding for x in parts]), Ranges(parts)


def combine_encodings(
    encodings: Sequence[types_pb2.Encoding], *, has_parts: bool = False
) -> types_pb2.Encoding:
    """Describes consecutive payloads as one. With ``has_parts``, it lists them too."""
    return types_pb2.Encoding(
        codec=encodings[0].codec,
        num_elements=sum(x.num_elements for x in encodings),
        payload_bytes=sum(x.payload_bytes for x in encodings),
        digest=payload_digest(b"".join(x.digest for x in encodings)),
        parts=encodings if has_parts else (),
    )


async def send(
    transport: Transport,
    header: synchronizer_pb2.PushHeader,
    payload: Payload,
    offset: int,
    *,
    begins_small: bool = False,
    max_stripes: int = 0,
    upload: Upload | None = None,
) -> synchronizer_pb2.PushResponse:
    """Sends a push from byte ``offset`` on; with ``begins_small``, `SMALL_CHUNK_BYTES` first.

    With ``max_stripes``, a large payload crosses a long link on several connections. ``upload``
    sets the size of the chunks and records the progress.

    Raises:
        DilocoError: the call failed, or the response is invalid (``MALFORMED``).
    """
    header = copy.deepcopy(header)
    header.offset_bytes = offset
    first_bytes = SMALL_CHUNK_BYTES if begins_small else 0
    upload = upload or Upload()
    response = await StripedPush(header, payload, first_bytes, upload).run(transport, max_stripes)
    if response.outcome == synchronizer_pb2.PUSH_OUTCOME_UNSPECIFIED:
        raise malformed("a push was answered without an outcome")
    must_resume = response.outcome == synchronizer_pb2.PUSH_OUTCOME_RESUME
    if must_resume and not 0 <= response.staged_bytes <= len(payload):
        raise malformed(
            f"asked to resume at byte {response.staged_bytes} of a push of {len(payload)}"
        )
    return response
