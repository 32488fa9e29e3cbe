"""One rank's share of the learner's work on fragments: it encodes and updates its own range."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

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
from learner_client.island.rpc.messages import Message
from learner_client.model.buffer_pool import host_vector
from learner_client.model.tensors import bytes_of
from learner_client.sync.carrier import OuterGradient, PushFormat, Values
from learner_client.sync.updates import RangeChange, apply_changes, change_of

Encodings = list[tuple[Part, types_pb2.Encoding, Payload]]
"""A rank's share of an encoded push."""


class Shares:
    """The jobs that work on a rank's ranges. Values are named by their numbers in ``calls.held``.

    A rank's share of a published copy, or of a residual, is its range in fp32 on the CPU. The range
    is empty if the fragment has fewer slabs than the island has ranks.
    """

    def __init__(self, calls: Calls, exchange: FragmentExchange) -> None:
        self._calls, self._exchange, self._shares = calls, exchange, calls.held.shares
        calls.jobs |= {
            "publish": self._publish,
            "digest": self._digest,
            "values": self._values,
            "encode": self._encode,
            "payloads": self._payloads,
            "apply fetched": self._apply_fetched,
            "apply relayed": self._apply_relayed,
        }

    def _publish(self, call: Call, copy: int, number: int) -> None:
        self._shares[number] = self._exchange.gather(call, copy)

    def _digest(self, _: Call, published: int) -> Message:
        return Message(b"".join(slab_digests(bytes_of(self._shares[published]))).hex())

    def _values(self, _: Call, published: int, rank: int) -> Message | None:
        is_asked = rank == self._calls.rank
        return Message(data=[bytes_of(self._shares[published])]) if is_asked else None

    def _encode(
        self, call: Call, fragment: int, options: dict[str, Any], use: dict[str, Any]
    ) -> Message:
        """Encodes ``base - copy``, or without a copy ``base``.

        The payloads stay here as the value ``payloads``. Without that, they are returned.
        The reply has their sizes and digests, and the pieces that are frozen as far as this rank
        can tell.
        """
        wanted, base = PushFormat(**options), self._shares[use["base"]]
        own = self._exchange.own_parts(fragment, len(wanted.shards))
        source: Values | OuterGradient = Values(base, wanted)
        at, frozen = own[0].span.start if own else 0, []
        if "copy" in use:
            local = self._exchange.gather(call, use["copy"])
            rounded = self._exchange.rounded(call, fragment, base)
            feedback = self._shares[use["feedback"]] if "feedback" in use else None
            source = gradient = OuterGradient(rounded, local, feedback, wanted)
            pieces = self._exchange.pieces[fragment]
            frozen = gradient.frozen_pieces(pieces, self._exchange.named, at)
            if "residual" in use:
                self._shares[use["residual"]] = gradient.residual
        encoded: Encodings = []
        for part in own:
            # Rank 0 compresses what it has joined.
            compress = wanted.compress and ("payloads" in use or part.siblings == 1)
            within = slice(part.span.start - at, part.span.stop - at)
            encoded.append((part, *source.encode(within, compress=compress)))
        sizes = [(x.payload_bytes, x.digest.hex()) for _, x, _ in encoded]
        if "payloads" not in use:
            return Message([sizes, frozen], [payload for _, _, payload in encoded])
        self._shares[use["payloads"]] = encoded
        return Message([sizes, frozen])

    def _payloads(self, _: Call, number: int) -> Message:
        encoded: Encodings = self._shares[number]
        return Message(data=[payload for _, _, payload in encoded])

    def _apply_fetched(
        self, call: Call, fetched: int, fragment: int, use: dict[str, int]
    ) -> Message:
        ranges: Sequence[RangeUpdate] = self._shares.pop(fetched)
        return self._apply(call, map(change_of, ranges), fragment, use)

    def _apply_relayed(
        self, call: Call, rows: Sequence[Sequence[Any]], fragment: int, use: dict[str, int]
    ) -> Message:
        return self._apply(call, _changes_for(self._calls.rank, rows, call.data), fragment, use)

    def _apply(
        self, call: Call, changes: Iterable[RangeChange], fragment: int, use: dict[str, int]
    ) -> Message:
        """Applies changes to ``base`` as the value ``result``, and spreads that as ``blocks``."""
        base, failure = self._shares[use["base"]] if "base" in use else None, None
        try:
            values, digests = apply_changes(list(changes), base, is_private=True)
            self._shares[use["result"]] = torch.from_numpy(values)
        except DilocoError as error:
            # The other ranks wait for this one's blocks. Rank 0 discards them after the error.
            size = sum(x.span.num_elements for x in self._exchange.own_parts(fragment, 0))
            self._shares[use["result"]], failure = host_vector(size), error
        if "blocks" in use:
            self._exchange.spread(call, fragment, use["result"], use["blocks"])
        if failure is not None:
            raise failure
        return Message(digests.hex())


def relayed(
    parts: Sequence[Part], changes: Sequence[RangeChange]
) -> tuple[list[list[Any]], dict[int, list[Payload]]]:
    """Cuts the changes of a fragment into the rows and the data of the job ``apply relayed``."""
    rows: list[list[Any]] = []
    data: dict[int, list[Payload]] = {}
    for rank, (_, start, stop), _, _ in parts:
        change = next(x for x in changes if x.start <= start < x.stop)
        cut = [x.within(start - change.start, stop - change.start).buffers for x in change.vectors]
        rows.append([rank, start, stop, change.is_full, [(x.kind, x.block) for x in cut]])
        data.setdefault(rank, []).extend(part for x in cut for part in (x.scales, x.codes))
    return rows, data


def _changes_for(
    rank: int, rows: Sequence[Sequence[Any]], payloads: Sequence[Payload]
) -> Iterator[RangeChange]:
    """Undoes `relayed` for one rank."""
    data = (memoryview(x) for x in payloads)
    for owner, start, stop, is_full, formats in rows:
        if owner == rank:
            vectors = [
                Coded(stop - start, Buffers(Kind(kind), block, next(data), next(data)))
                for kind, block in formats
            ]
            yield RangeChange(start, stop, is_full, vectors)
