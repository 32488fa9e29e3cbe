"""One rank's share of the learner's work on fragments: it encodes and updates its own range.

For a push, the rank encodes the published copy minus a capture, with one part for each shard of the
synchronizer. From an update, it computes its range of the next published copy.

The public methods of `Shares` are jobs, which rank 0 runs on all ranks at once. A job that
exchanges tensors must do so on every rank, even after an error, or the other ranks would hang.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import torch

from decoupled_diloco.codecs import Payload
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Coded, Kind
from decoupled_diloco.kernels.formats import Buffers
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import slab_digests
from learner_client.island.exchange import FragmentExchange
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Call, Calls
from learner_client.island.rpc.commands import Bulk
from learner_client.model.buffer_pool import host_vector
from learner_client.model.tensors import bytes_of
from learner_client.sync.carrier import OuterGradient, PushFormat, Values
from learner_client.sync.updates import RangeChange, apply_changes, decode_range

Encodings = list[tuple[Part, types_pb2.Encoding, Payload]]
"""A rank's share of an encoded push."""


class PushValues(NamedTuple):
    """The values that `Shares.encode` reads and creates, by their numbers.

    Attributes:
        base: the published copy.
        copy: the model's copy of the fragment; None for a seed.
        feedback: the residual of an earlier push, if one is to be added.
        residual: receives the codec's error; None without error feedback.
        payloads: receives the `Encodings`; None to return the payloads to rank 0 instead.
    """

    base: int
    copy: int | None = None
    feedback: int | None = None
    residual: int | None = None
    payloads: int | None = None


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


class UpdateValues(NamedTuple):
    """The values that applying an update reads and creates, by their numbers.

    Attributes:
        base: the published copy so far, if there is one.
        result: receives the new published copy.
        blocks: receives the blocks that this rank will write; None to spread them later.
    """

    base: int | None
    result: int
    blocks: int | None


class RelayedChange(NamedTuple):
    """A `RangeChange` for one rank, whose scales and codes travel as `Call.data`.

    ``formats`` has the kind and the block size of each vector.
    """

    rank: int
    start: int
    stop: int
    is_full: bool
    formats: Sequence[tuple[Kind, int]]


class Shares:
    """The jobs that work on a rank's ranges. Values are named by their numbers in ``calls.held``.

    A rank's share of a published copy, or of a residual, is its range in fp32 on the CPU. The range
    is empty if the fragment has fewer slabs than the island has ranks.
    """

    def __init__(self, calls: Calls, exchange: FragmentExchange) -> None:
        self._calls = calls
        self._exchange = exchange
        self._shares = calls.held.shares
        calls.jobs.add(self.publish, self.digest, self.read_range, self.encode, self.read_payloads)
        calls.jobs.add(self.apply_fetched, self.apply_relayed)

    def publish(self, call: Call, copy: int, published: int) -> None:
        """Turns a copy of the model's fragment into a published copy."""
        self._shares[published] = self._exchange.gather(call, copy)

    def digest(self, _: Call, published: int) -> bytes:
        """Returns the digests of the slabs in this rank's range, joined."""
        return b"".join(slab_digests(bytes_of(self._shares[published])))

    def read_range(self, _: Call, published: int, rank: int) -> Bulk:
        """Returns the bytes of one rank's range on that rank, and none on the others."""
        return Bulk(bytes_of(self._shares[published]) if rank == self._calls.rank else b"")

    def encode(
        self, call: Call, fragment: int, wanted: PushFormat, numbers: PushValues
    ) -> EncodedShare:
        """Encodes this rank's parts of ``base - copy``, or of ``base`` for initial weights."""
        base = self._shares[numbers.base]
        parts = self._exchange.own_parts(fragment, len(wanted.shards))
        source: Values | OuterGradient = Values(base, wanted)
        range_start = parts[0].elements.start if parts else 0
        frozen = []
        if numbers.copy is not None:  # Otherwise this is a seed.
            local = self._exchange.gather(call, numbers.copy)
            rounded = self._exchange.round_like_model(call, fragment, base)
            feedback = self._shares[numbers.feedback] if numbers.feedback is not None else None
            source = gradient = OuterGradient(rounded, local, feedback, wanted)
            pieces = self._exchange.pieces[fragment]
            frozen = gradient.frozen_pieces(pieces, self._exchange.is_trained, range_start)
            if numbers.residual is not None:
                self._shares[numbers.residual] = gradient.residual
        encoded: Encodings = []
        for part in parts:
            # If rank 0 is going to join this part with others, it compresses them together.
            is_only_part_for_shard = part.siblings == 1
            is_sent_as_is = numbers.payloads is not None or is_only_part_for_shard
            compress = wanted.compress and is_sent_as_is
            within = slice(part.elements.start - range_start, part.elements.stop - range_start)
            encoded.append((part, *source.encode(within, compress=compress)))
        encodings = [encoding for _, encoding, _ in encoded]
        if numbers.payloads is None:
            return EncodedShare(encodings, frozen, [Bulk(payload) for _, _, payload in encoded])
        self._shares[numbers.payloads] = encoded
        return EncodedShare(encodings, frozen)

    def read_payloads(self, _: Call, payloads: int) -> list[Bulk]:
        """Returns the payloads that `encode` has kept, so that rank 0 can send them."""
        encoded: Encodings = self._shares[payloads]
        return [Bulk(payload) for _, _, payload in encoded]

    def apply_fetched(
        self, call: Call, fetched: int, fragment: int, numbers: UpdateValues
    ) -> bytes:
        """Applies the update that this rank has fetched, and returns the result's `digest`."""
        ranges: Sequence[RangeUpdate] = self._shares.pop(fetched)
        return self._apply(call, map(decode_range, ranges), fragment, numbers)

    def apply_relayed(
        self, call: Call, rows: Sequence[RelayedChange], fragment: int, numbers: UpdateValues
    ) -> bytes:
        """Like `apply_fetched`, for an update that rank 0 has divided with `cut_changes`."""
        return self._apply(call, _changes_for(self._calls.rank, rows, call.data), fragment, numbers)

    def _apply(
        self, call: Call, changes: Iterable[RangeChange], fragment: int, numbers: UpdateValues
    ) -> bytes:
        """Computes this rank's new range, sends it on if asked, and returns its slabs' digests."""
        base = None if numbers.base is None else self._shares[numbers.base]
        failure = None
        try:
            values, digests = apply_changes(list(changes), base, is_private=True)
            self._shares[numbers.result] = torch.from_numpy(values)
        except DilocoError as error:
            # The other ranks wait for this one in `spread`, so it sends arbitrary values. Rank 0
            # discards the result when it gets the error.
            size = sum(
                x.elements.num_elements for x in self._exchange.own_parts(fragment, num_shards=0)
            )
            self._shares[numbers.result] = host_vector(size)
            failure = error
        if numbers.blocks is not None:
            self._exchange.spread(call, fragment, numbers.result, numbers.blocks)
        if failure is not None:
            raise failure
        return digests


def cut_changes(
    parts: Sequence[Part], changes: Sequence[RangeChange]
) -> tuple[list[RelayedChange], dict[int, list[Payload]]]:
    """Cuts the changes of a fragment into the rows and the data of `Shares.apply_relayed`."""
    rows: list[RelayedChange] = []
    data: dict[int, list[Payload]] = {}
    for part in parts:
        _, start, stop = part.elements
        # A part never crosses the border between two changes, which are the shards' ranges.
        change = next(x for x in changes if x.start <= start < x.stop)
        cut = [x.within(start - change.start, stop - change.start).buffers for x in change.vectors]
        formats = [(x.kind, x.block) for x in cut]
        rows.append(RelayedChange(part.rank, start, stop, change.is_full, formats))
        payloads = data.setdefault(part.rank, [])
        for buffers in cut:
            payloads += [buffers.scales, buffers.codes]
    return rows, data


def _changes_for(
    rank: int, rows: Sequence[RelayedChange], payloads: Sequence[Payload]
) -> Iterator[RangeChange]:
    """Undoes `cut_changes` for one rank."""
    data = (memoryview(x) for x in payloads)
    for owner, start, stop, is_full, formats in rows:
        if owner == rank:
            vectors = [
                Coded(stop - start, Buffers(kind, block, scales=next(data), codes=next(data)))
                for kind, block in formats
            ]
            yield RangeChange(start, stop, is_full, vectors)
