"""One rank's share of the learner's work on fragments: it encodes and updates its own range.

For a push, the rank encodes the published copy minus a capture, with one part for each shard of the
synchronizer. From an update, it computes its range of the next published copy.

The public methods of `Shares` are jobs, which rank 0 runs on all ranks at once. A job that
exchanges tensors must do so on every rank, even after an error, or the other ranks would hang.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Coded, Floats, Kind
from decoupled_diloco.kernels.formats import Buffers
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import slab_digests
from learner_client.island.exchange import Copy, FragmentExchange, Spread
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.frames import Bulk
from learner_client.model.buffer_pool import host_vector
from learner_client.model.handles import Handle
from learner_client.model.tensors import bytes_of
from learner_client.sync.carrier import OuterGradient, PushFormat, Values
from learner_client.sync.updates import RangeChange, apply_changes, decode_range

Encodings = list[tuple[Part, types_pb2.Encoding, Payload]]
"""A rank's share of an encoded push."""


class EncodedShare(NamedTuple):
    """A rank's reply to `Shares.encode`.

    Attributes:
        encodings: describes each of its parts.
        frozen: the indices of the pieces that are frozen as far as this rank can tell.
        payloads: the bytes of each part, unless the rank keeps them.
    """

    encodings: Sequence[types_pb2.Encoding]
    frozen: Sequence[int]
    payloads: Sequence[Bulk] = ()


class RelayedChange(NamedTuple):
    """A `RangeChange` for one rank, with the kind, block size, scales and codes of each vector."""

    rank: int
    start: int
    stop: int
    is_full: bool
    vectors: Sequence[tuple[Kind, int, Bulk, Bulk]]

    @classmethod
    def cut(cls, part: Part, changes: Sequence[RangeChange]) -> RelayedChange:
        """Returns the slice of a fragment's changes that belongs to a part."""
        rank, (_, start, stop), *_ = part
        # A part never crosses the border between two changes, which are the shards' ranges.
        change = next(x for x in changes if x.start <= start < x.stop)
        cut = [x.within(start - change.start, stop - change.start).buffers for x in change.vectors]
        vectors = [(x.kind, x.block, Bulk(x.scales, rank), Bulk(x.codes, rank)) for x in cut]
        return cls(rank, start, stop, change.is_full, vectors)

    def unpack(self) -> RangeChange:
        """Returns the change, on the rank that has received its bytes."""
        buffers = (
            Buffers(kind, block, scales=memoryview(scales.data), codes=memoryview(codes.data))
            for kind, block, scales, codes in self.vectors
        )
        vectors = [Coded(self.stop - self.start, x) for x in buffers]
        return RangeChange(self.start, self.stop, self.is_full, vectors)


class Update(NamedTuple):
    """An update's bytes, which the ranks have ``fetched`` themselves or else get ``relayed``."""

    fetched: Handle[Sequence[RangeUpdate]] | None = None
    relayed: Sequence[RelayedChange] = ()

    def decode(self, rank: int) -> list[RangeChange]:
        """Returns this rank's changes, only once."""
        if self.fetched is not None:
            return [decode_range(x) for x in self.fetched.take()]
        return [x.unpack() for x in self.relayed if x.rank == rank]


class Shares:
    """The jobs that work on a rank's ranges.

    A rank's share of a published copy, or of a residual, is its range in fp32 on the CPU. The range
    is empty if the fragment has fewer slabs than the island has ranks.
    """

    def __init__(self, calls: Calls, exchange: FragmentExchange) -> None:
        self._exchange = exchange
        calls.jobs.add(self.publish, self.digest, self.read_range)
        calls.jobs.add(self.encode, self.read_payloads, self.apply)

    def publish(self, call: Call, copy: Handle[Copy], published: Handle[Tensor]) -> None:
        """Turns a copy of the model's fragment into a published copy."""
        published.share = self._exchange.gather(call, copy.share)

    def digest(self, _: Call, published: Handle[Tensor]) -> bytes:
        """Returns the digests of the slabs in this rank's range, joined."""
        return b"".join(slab_digests(bytes_of(published.share)))

    def read_range(self, call: Call, published: Handle[Tensor], rank: int) -> Bulk:
        """Returns the bytes of one rank's range on that rank, and none on the others."""
        return Bulk(bytes_of(published.share) if rank == call.rank else b"")

    def encode(
        self,
        call: Call,
        fragment: int,
        wanted: PushFormat,
        base: Handle[Tensor],
        *,
        copy: Handle[Copy] | None,
        feedback: Handle[Floats] | None,
        residual: Handle[Floats] | None,
        payloads: Handle[Encodings] | None,
    ) -> EncodedShare:
        """Encodes this rank's parts of ``base - copy``, or of ``base`` alone for a seed.

        ``feedback`` is the residual of an earlier push, and ``residual`` receives the codec's
        error. Without ``payloads`` to keep its bytes in, a rank returns them to rank 0.
        """
        parts = self._exchange.own_parts(fragment, len(wanted.shards))
        source: Values | OuterGradient = Values(base.share, wanted)
        range_start = parts[0].elements.start if parts else 0
        frozen = []
        if copy is not None:
            local = self._exchange.gather(call, copy.share)
            rounded = self._exchange.round_like_model(call, fragment, base.share)
            source = OuterGradient(rounded, local, feedback.share if feedback else None, wanted)
            pieces = self._exchange.pieces[fragment]
            frozen = source.frozen_pieces(pieces, self._exchange.is_trained, range_start)
            if residual is not None and source.residual is not None:
                residual.share = source.residual
        encoded: Encodings = []
        for part in parts:
            # If rank 0 is going to join this part with others, it compresses them together.
            is_sent_as_is = payloads is not None or part.siblings == 1
            within = slice(part.elements.start - range_start, part.elements.stop - range_start)
            encoded.append(
                (part, *source.encode(within, compress=wanted.compress and is_sent_as_is))
            )
        encodings = [encoding for _, encoding, _ in encoded]
        if payloads is None:
            return EncodedShare(encodings, frozen, [Bulk(payload) for _, _, payload in encoded])
        payloads.share = encoded
        return EncodedShare(encodings, frozen)

    def read_payloads(self, _: Call, payloads: Handle[Encodings]) -> list[Bulk]:
        """Returns the payloads that `encode` has kept, so that rank 0 can send them."""
        return [Bulk(payload) for _, _, payload in payloads.share]

    def apply(
        self,
        call: Call,
        fragment: int,
        update: Update,
        *,
        base: Handle[Tensor] | None,
        result: Handle[Tensor],
        spread: Spread | None,
    ) -> bytes:
        """Computes this rank's range of the published copy after ``base``. Returns its `digest`.

        Given ``spread``, it also sends that ``result`` on to the ranks that will write it.
        """
        failure = None
        try:
            changes = update.decode(call.rank)
            values, digests = apply_changes(changes, base.share if base else None, is_private=True)
            result.share = torch.from_numpy(values)
        except DilocoError as error:
            # The other ranks wait for this one in `spread`, so it sends arbitrary values. Rank 0
            # discards the result when it gets the error.
            parts = self._exchange.own_parts(fragment, num_shards=0)
            result.share = host_vector(sum(x.elements.num_elements for x in parts))
            failure = error
        if spread is not None:
            self._exchange.spread(call, fragment, result, spread)
        if failure is not None:
            raise failure
        return digests
