"""Rank 0's side of the work on an island's fragments: it directs the ranks and holds no values.

Each rank owns a range of every fragment, and rank 0 refers to a value such as a published copy by a
`Handle`. Before a published copy can be written into the model, its blocks must be *spread* to the
ranks that hold them. *Staging* spreads them in the background, so that the step only copies. That
costs memory, so at most `MAX_STAGED` fragments are staged, and `write` spreads any other itself.

Each rank sends and fetches its own parts. If a rank cannot, or the synchronizer accepts no parts,
rank 0 *relays*: it joins the encoded parts of a push, and splits each update. The ranks still do
the arithmetic then, and the synchronizer receives the same values.
"""

import asyncio
import hashlib
from collections.abc import Iterable, Sequence
from functools import partial
from typing import NamedTuple

from decoupled_diloco.codecs import Payload, get_codec, join_payloads, payload_digest
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Fragment, TensorSpec
from decoupled_diloco.layout.in_flight import MAX_STAGED
from decoupled_diloco.rpc.range_updates import RangeUpdate
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import DigestKind, Version, digest_of_slabs
from learner_client.island.connections import Connections, Membership, part_payload
from learner_client.island.exchange import Copy, FragmentExchange, Spread
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Calls
from learner_client.island.rpc.ranks import Ranks
from learner_client.island.shares import Encodings, RelayedChange, Shares, Update
from learner_client.model.handles import Capture, Handle, PublishedHandle
from learner_client.sync.carrier import Carrier, Encoded, Fetched, PushFormat
from learner_client.sync.push_messages import Parts, combine_encodings, count_shards, encode_for
from learner_client.sync.routes import Routes
from learner_client.sync.updates import RangeChange, check_digest
from learner_client.sync.uplink import Upload


class _Staged(NamedTuple):
    """A published copy, its blocks on the ranks, and the pushed copy that is beside them."""

    published: PublishedHandle
    spread: Spread
    pushed: Capture | None = None


class IslandCarrier(Carrier[PublishedHandle, Capture, Handle[Floats]]):
    """The `Carrier` of an island. Every rank must create it.

    Args:
        tensors: the trainable tensors of the whole model.
        exchange: moves fragments between the model and the ranks' ranges.
        connections: carry the ranks' parts.
    """

    def __init__(
        self,
        tensors: tuple[TensorSpec, ...],
        ranks: Ranks,
        calls: Calls,
        exchange: FragmentExchange,
        connections: Connections,
    ) -> None:
        self._tensors = tensors
        self._ranks = ranks
        self._calls = calls
        self._exchange = exchange
        self._shares = Shares(calls, exchange)
        self._connections = connections
        self.fetches_parts = connections.is_enabled
        self._staged: dict[int, _Staged] = {}
        ranks.orders.add(exchange.copy, exchange.write)

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The names, shapes and dtypes of the whole model's trainable tensors."""
        return self._tensors

    async def connect(self, routes: Routes, leader: str, caller: pb.WatchRequest) -> None:
        """See `Connections.connect`."""
        await self._connections.connect(routes, Membership(leader, caller))

    async def aclose(self) -> None:
        """Stops the attempts to connect the other ranks."""
        await self._connections.stop_probing()

    def _parts(self, fragment: Fragment, num_shards: int = 0) -> tuple[Part, ...]:
        """Returns a fragment's parts in order. Without shards, each is a rank's whole range."""
        return self._exchange.parts(self._exchange.plan_once(fragment), num_shards)

    # -- published copies ------------------------------------------------------------------

    def read(self, fragment: Fragment) -> PublishedHandle:
        """Copies a fragment from the model, and returns it as a published copy."""
        copy = Handle[Copy]()
        self._ranks.run(self._exchange.copy, self._exchange.plan_once(fragment), copy, False)
        self._calls.run(self._shares.publish, copy, published := PublishedHandle())
        return published

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """Has each rank copy its elements of a fragment. They travel only if a push needs them."""
        index = self._exchange.plan_once(fragment)
        self._ranks.run(self._exchange.copy, index, capture.handle, capture.may_be_kept)

    def write(
        self,
        fragment: Fragment,
        published: PublishedHandle,
        since: Capture | PublishedHandle | None = None,
    ) -> None:
        """Has all ranks write ``published``, or ``(now - since) + published``, into the model.

        It waits for the other ranks only to exchange whatever was not staged in the background.
        """
        index = self._exchange.plan_once(fragment)
        staged = self._staged.pop(index, None)
        if staged is None or staged.published is not published:
            staged = _Staged(published, Handle())
            self._calls.run(self._exchange.spread, index, published, staged.spread)
        if isinstance(since, PublishedHandle):
            self._calls.run(self._exchange.add_base, index, since, staged.spread)
        elif since is not None and staged.pushed is not since:
            self._calls.run(self._exchange.add_pushed, index, since.handle, staged.spread)
        self._ranks.run(self._exchange.write, index, staged.spread, keeps_steps=since is not None)

    def stage_pushed(self, fragment: Fragment, published: PublishedHandle, pushed: Capture) -> None:
        """Adds ``pushed`` to a staged copy in the background, so that `write` need not wait."""
        staged = self._staged.get(fragment.index)
        if staged is not None and staged.published is published:
            self._calls.run(self._exchange.add_pushed, fragment.index, pushed.handle, staged.spread)
            self._staged[fragment.index] = staged._replace(pushed=pushed)

    def digest(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """Returns a published copy's digest, for which each rank hashes its own range."""
        return self._join_digests(fragment, self._calls.run(self._shares.digest, published))

    def _join_digests(self, fragment: Fragment, slab_digests_by_rank: Sequence[bytes]) -> bytes:
        """Combines the ranks' partial digests, in the order of their ranges in the fragment."""
        return digest_of_slabs(slab_digests_by_rank[x.rank] for x in self._parts(fragment))

    # -- pushes ----------------------------------------------------------------------------

    def encode_push(
        self,
        fragment: Fragment,
        base: PublishedHandle,
        local: Capture | None,
        feedback: Handle[Floats] | None,
        wanted: PushFormat,
    ) -> Encoded:
        """Encodes ``base - local``, plus ``feedback``, the codec's error in the last push.

        Each rank encodes its parts, and keeps them for its upload or returns them for relaying.
        """
        parts = self._parts(fragment, count_shards(wanted.shards))
        is_direct = self._connections.can_transfer(parts, wanted.max_parts)
        payloads = Handle[Encodings]() if is_direct else None
        residual = None if local is None or wanted.feedback_decay is None else Handle[Floats]()
        replies = self._calls.run(
            self._shares.encode,
            fragment.index,
            wanted,
            base,
            copy=None if local is None else local.handle,
            feedback=feedback,
            residual=residual,
            payloads=payloads,
        )
        # A tensor counts as frozen only if every rank finds it so.
        frozen = sorted(set.intersection(*(set(x.frozen) for x in replies)))
        encodings = _order_like(parts, (x.encodings for x in replies))
        if payloads is None:
            returned = [bulk.data for bulk in _order_like(parts, (x.payloads for x in replies))]
            join = partial(_join_range, wanted, parts, encodings, returned)
            return Encoded(*encode_for(wanted.shards, fragment, join), residual, frozen)
        by_shard: dict[int, list[types_pb2.Encoding]] = {}
        for part, encoding in zip(parts, encodings, strict=True):
            by_shard.setdefault(part.elements.shard, []).append(encoding)
        ranges = [combine_encodings(of_shard, has_parts=True) for of_shard in by_shard.values()]
        # Without shards, the leader receives the fragment as one range.
        whole = combine_encodings(ranges) if wanted.shards else ranges.pop()
        upload = partial(self._upload, parts, encodings, payloads)
        body = Parts(ranges, whole.payload_bytes, upload, addresses=wanted.shards)
        return Encoded(whole, body, residual, frozen)

    async def _upload(  # noqa: PLR0917 - bound by position
        self,
        parts: Sequence[Part],
        encodings: Sequence[types_pb2.Encoding],
        payloads: Handle[Encodings],
        shards: Sequence[str],
        routes: Routes,
        header: pb.PushHeader,
        upload: Upload,
    ) -> None:
        """Has each rank send its parts. If one fails, rank 0 collects and sends them all."""
        # The ranks need only the fields that identify the push.
        short_header = pb.PushHeader(
            learner_id=header.learner_id,
            incarnation=header.incarnation,
            global_step=header.global_step,
            fragment=header.fragment,
        )
        connections = self._connections
        try:
            await connections.on_all(
                connections.upload, short_header, shards, upload.chunk_bytes, payloads
            )
        except DilocoError as error:
            connections.fall_back_to_relaying(error)
            replies = await asyncio.to_thread(self._calls.run, self._shares.read_payloads, payloads)
            bulks = _order_like(parts, replies)
            for part, encoding, bulk in zip(parts, encodings, bulks, strict=True):
                payload = part_payload(part, encoding, bulk.data, shards)
                await routes.upload(short_header, payload, Upload(upload.chunk_bytes))
        upload.record_sent()

    # -- updates ---------------------------------------------------------------------------

    async def fetch(
        self,
        routes: Routes,
        fragment: Fragment,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
    ) -> Fetched[PublishedHandle] | None:
        """Fetches an announced update, on all ranks if possible. Returns None if it is outdated."""
        if not self._exchange.is_planned(fragment):
            await asyncio.to_thread(self._exchange.plan_once, fragment)
        parts = self._parts(fragment, count_shards(header.shard_addresses))
        if self._connections.can_transfer(parts, header.max_parts):
            fetched = Handle[Sequence[RangeUpdate]]()
            try:
                num_bytes = await self._connections.fetch_on_all(routes, header, request, fetched)
            except DilocoError as error:
                self._connections.fall_back_to_relaying(error)
            else:
                apply = partial(self._apply, fragment, Update(fetched))
                return None if num_bytes is None else Fetched(num_bytes, apply)
        return await super().fetch(routes, fragment, header, request)

    def _apply_changes(
        self,
        fragment: Fragment,
        changes: Sequence[RangeChange],
        result: Version,
        base: PublishedHandle | None,
        num_shards: int,
    ) -> PublishedHandle:
        """Relays an update that rank 0 has received: each part's slice goes to its rank."""
        relayed = [RelayedChange.cut(x, changes) for x in self._parts(fragment, num_shards)]
        return self._apply(fragment, Update(relayed=relayed), result, base)

    def _apply(
        self, fragment: Fragment, update: Update, result: Version, base: PublishedHandle | None
    ) -> PublishedHandle:
        """Has the ranks apply and stage an update, and checks the whole fragment's digest."""
        published = PublishedHandle()
        self._staged.pop(fragment.index, None)
        spread: Spread | None = Handle() if len(self._staged) < MAX_STAGED else None
        replies = self._calls.run(
            self._shares.apply, fragment.index, update, base=base, result=published, spread=spread
        )
        if DigestKind.of(result.digest) is DigestKind.XXH3:
            digest = self._join_digests(fragment, replies)
        else:  # A version from a store of release 0.1.0.
            digest = self._compute_sha256(fragment, published)
        check_digest(fragment.index, digest, result)
        if spread is not None:
            self._staged[fragment.index] = _Staged(published, spread)
        return published

    def _compute_sha256(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """Hashes the ranges on rank 0, one after the other, because SHA-256 cannot be divided."""
        hashed = hashlib.sha256()
        for rank, *_ in self._parts(fragment):
            hashed.update(self._calls.run(self._shares.read_range, published, rank)[rank].data)
        return hashed.digest()


def _order_like[T](parts: Sequence[Part], by_rank: Iterable[Sequence[T]]) -> list[T]:
    """Returns the ranks' items, of which each rank has one per part, in the order of ``parts``."""
    remaining = [iter(items) for items in by_rank]
    return [next(remaining[part.rank]) for part in parts]


def _join_range(
    wanted: PushFormat,
    parts: Sequence[Part],
    encodings: Sequence[types_pb2.Encoding],
    part_payloads: Sequence[Payload],
    elements: slice,
) -> tuple[types_pb2.Encoding, Payload]:
    """Returns a range of a push as a single process would have encoded it."""
    start, stop, _ = elements.indices(parts[-1].elements.stop)
    inside = [i for i, part in enumerate(parts) if start <= part.elements.start < stop]
    if len(inside) == 1:
        return encodings[inside[0]], part_payloads[inside[0]]
    payloads = [(part_payloads[i], parts[i].elements.num_elements) for i in inside]
    payload = join_payloads(get_codec(wanted.codec), payloads, compress=wanted.compress)
    encoding = types_pb2.Encoding(
        codec=wanted.codec,
        num_elements=stop - start,
        payload_bytes=len(payload),
        digest=payload_digest(payload),
    )
    return encoding, payload
