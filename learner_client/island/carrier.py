"""Rank 0's side of the divided work on fragments: it directs the ranks and holds no values.

Each rank sends and fetches its own parts. If one cannot, or the synchronizer takes no parts, rank 0
*relays*: it joins the encoded parts of a push, and cuts each update. The ranks still do the
arithmetic then, and the synchronizer gets the same values.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, TypeVar

from decoupled_diloco.codecs import Payload, get_codec, join_payloads, payload_digest
from decoupled_diloco.errors import DilocoError
from decoupled_diloco.layout import Fragment, TensorSpec
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.versions import DigestKind, Version, digest_of_slabs
from learner_client.core.retry import Backoff
from learner_client.island.connections import Connections, Membership, part_payload
from learner_client.island.mover import FragmentMover
from learner_client.island.parts import Part
from learner_client.island.rpc.calls import Calls
from learner_client.island.shares import PushValues, Shares, UpdateValues, cut_changes
from learner_client.model.captures import Capture
from learner_client.model.handles import Handle, PublishedHandle, ResidualHandle
from learner_client.sync.carrier import Carrier, Encoded, Fetched, PushFormat
from learner_client.sync.push_messages import Parts, combined, count_shards, encode_for, ranges_at
from learner_client.sync.routes import Routes
from learner_client.sync.updates import RangeChange, StagedUpdate, change_of, check_digest
from learner_client.sync.uplink import Upload
from learner_client.transport.tasks import cancel

_LOG = logging.getLogger(__name__)

T = TypeVar("T")

_COUNT_S: Final = 3.0
_MOST_RETRY_S: Final = 60.0
"""Seconds between the attempts of ranks that cannot reach the leader."""


class IslandCarrier(Carrier[PublishedHandle, Capture, ResidualHandle]):
    """The `Carrier` of an island. Its values are handles of ``calls.held``.

    Args:
        tensors: the trainable tensors of the whole model.
        calls: the island's background channel.
        connections: this rank's connections; None if the other ranks are not to connect.
        mover: moves fragments between the model and the ranks' ranges.
        shares: the jobs on those ranges.

    Attributes:
        are_connected: whether all ranks reach the leader.
    """

    def __init__(
        self,
        tensors: tuple[TensorSpec, ...],
        calls: Calls,
        connections: Connections | None,
        mover: FragmentMover,
        shares: Shares,
    ) -> None:
        self._tensors = tensors
        self._calls = calls
        self._held = calls.held
        self._mover = mover
        self._shares = shares
        self._connections = connections if calls.world_size > 1 else None
        self.fetches_parts = self._connections is not None
        self._member: Membership | None = None
        self._name = self._logged = ""
        self.are_connected = False
        self._probing: asyncio.Task[None] | None = None

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """See ``Carrier``."""
        return self._tensors

    # -- the ranks' connections ------------------------------------------------------------

    async def connect(self, routes: Routes, leader: str, caller: pb.WatchRequest) -> None:
        """See ``Carrier``. Only the join waits to learn whether all ranks reach the leader."""
        if self._connections is None:
            return
        is_first = self._member is None
        self._connections.own_routes = routes
        await self.aclose()
        self._member = Membership(leader, caller)
        self._name = caller.watcher_id
        if is_first:
            await self._probe()
        if not self.are_connected:
            self._probing = asyncio.create_task(self._keep_probing(is_due=not is_first))

    async def aclose(self) -> None:
        """See ``Carrier``."""
        probing = self._probing
        self._probing = None
        if probing is not None:
            await cancel(probing)

    @property
    def connections(self) -> Connections:
        """The ranks' transfers. Only an island whose ranks connect has them."""
        assert self._connections is not None, "the ranks connect"
        return self._connections

    @property
    def member(self) -> Membership:
        """The first argument of those transfers, as of the last `connect`."""
        assert self._member is not None, "connected"
        return self._member

    async def _probe(self) -> None:
        try:
            await self._calls.transfer(self.connections.reach, self.member)
        except DilocoError as error:
            self._log(f"another rank cannot reach the leader: {error.message}")
        else:
            self.are_connected = True

    async def _keep_probing(self, *, is_due: bool = False) -> None:
        backoff = Backoff(first_s=1.0, most_s=_MOST_RETRY_S)
        if is_due:
            await self._probe()
        while not self.are_connected:
            await asyncio.sleep(backoff.failed(1.0))
            await self._probe()

    def _on_lost(self, error: DilocoError) -> None:
        _LOG.info("%s: rank 0 takes over a transfer: %s", self._name, error)
        self.are_connected = False
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._keep_probing())

    def _is_direct(self, parts: Sequence[Part], max_parts: int) -> bool:
        if not self.are_connected:
            return False
        if not max_parts:
            self._log("the synchronizer or a shard is of an earlier release")
        elif (most := max(x.siblings for x in parts)) > max_parts:
            self._log(
                f"{most} ranks would connect to a process that takes {max_parts}; raise the "
                "synchronizer's max_peer_streams, or add shards"
            )
        return all(x.siblings <= max_parts for x in parts)

    def _log(self, why: str) -> None:
        if not self._logged:
            _LOG.warning("%s: rank 0 carries the bytes of all ranks, because %s", self._name, why)
        self._logged = why

    # -- published copies ------------------------------------------------------------------

    def read(self, fragment: Fragment) -> PublishedHandle:
        """See ``Carrier``."""
        copy = self._held.add(Handle())
        published = self._held.add(PublishedHandle())
        self._mover.copy(fragment, copy)
        number = self._held.number
        self._calls.run(self._shares.publish, number(copy), number(published))
        return published

    def write(
        self, fragment: Fragment, published: PublishedHandle, pushed: Capture | None = None
    ) -> None:
        """See ``Carrier``. It waits for the other ranks only if the update was not staged."""
        self._mover.write(fragment, published, pushed)

    def stage_pushed(self, fragment: Fragment, published: PublishedHandle, pushed: Capture) -> None:
        """See ``Carrier``."""
        self._mover.stage_pushed(fragment, published, pushed)

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """See ``Carrier``. Each rank keeps its blocks until a push needs them."""
        self._mover.copy(fragment, self._held.add(capture))

    def digest(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """See ``Carrier``."""
        replies = self._calls.run(self._shares.digest, self._held.number(published))
        return self._joined_digest(fragment, replies)

    def _joined_digest(self, fragment: Fragment, replies: Sequence[bytes]) -> bytes:
        ranges = self._mover.parts(fragment)
        return digest_of_slabs(replies[x.rank] for x in ranges)

    # -- pushes ----------------------------------------------------------------------------

    def encode_seed(
        self, fragment: Fragment, published: PublishedHandle, wanted: PushFormat
    ) -> Encoded:
        """See ``Carrier``."""
        return self._encode(fragment, wanted, PushValues(base=self._held.number(published)))

    def encode_push(
        self,
        fragment: Fragment,
        base: PublishedHandle,
        local: Capture,
        feedback: ResidualHandle | None,
        wanted: PushFormat,
    ) -> Encoded:
        """See ``Carrier``."""
        has_feedback = wanted.feedback_decay is not None
        residual = self._held.add(ResidualHandle()) if has_feedback else None
        use = PushValues(
            base=self._held.number(base),
            copy=self._held.number(local),
            feedback=self._held.number_or_none(feedback),
            residual=self._held.number_or_none(residual),
        )
        return self._encode(fragment, wanted, use)._replace(residual=residual)

    def _encode(self, fragment: Fragment, wanted: PushFormat, use: PushValues) -> Encoded:
        parts = self._mover.parts(fragment, count_shards(wanted.shards))
        payloads = self._held.add(Handle()) if self._is_direct(parts, wanted.max_parts) else None
        use = use._replace(payloads=self._held.number_or_none(payloads))
        replies = self._calls.run(self._shares.encode, fragment.index, wanted, use)
        frozen = sorted(set.intersection(*(set(x.frozen) for x in replies)))
        encodings = _in_order(parts, (x.encodings for x in replies))
        if payloads is None:
            returned = _in_order(parts, (x.payloads for x in replies))
            return _join(fragment, wanted, parts, encodings, returned)._replace(frozen=frozen)
        by_shard = itertools.groupby(zip(parts, encodings, strict=True), lambda x: x[0].span.shard)
        ranges = [combined([x for _, x in each], has_parts=True) for _, each in by_shard]
        upload = partial(self._upload, parts, encodings, payloads)
        if not wanted.shards:
            return Encoded(ranges[0], Parts((), ranges[0].payload_bytes, upload), frozen=frozen)
        whole = combined(ranges)
        body = Parts(ranges, whole.payload_bytes, upload, wanted.shards)
        return Encoded(whole, body, frozen=frozen)

    async def _upload(  # noqa: PLR0917 - bound by position
        self,
        parts: Sequence[Part],
        encodings: Sequence[types_pb2.Encoding],
        payloads: Handle,
        shards: Sequence[str],
        routes: Routes,
        header: pb.PushHeader,
        upload: Upload,
    ) -> None:
        key = pb.PushHeader(
            learner_id=header.learner_id,
            incarnation=header.incarnation,
            global_step=header.global_step,
            fragment=header.fragment,
        )
        number = self._held.number(payloads)
        try:
            await self._calls.transfer_keeping(
                payloads,
                self.connections.upload,
                self.member,
                key,
                shards,
                upload.chunk_bytes,
                number,
            )
        except DilocoError as error:
            self._on_lost(error)
            replies = await asyncio.to_thread(self._take_payloads, payloads)
            for part, encoding, payload in zip(
                parts, encodings, _in_order(parts, replies), strict=True
            ):
                own = Upload(upload.chunk_bytes)
                await routes.upload(key, part_payload(part, encoding, payload, shards), own)
        upload.record_sent()

    def _take_payloads(self, payloads: Handle) -> list[list[Payload]]:
        return self._calls.run(self._shares.read_payloads, self._held.number(payloads))

    # -- updates ---------------------------------------------------------------------------

    async def fetch(
        self, routes: Routes, fragment: Fragment, header: pb.UpdateHeader, request: pb.WatchRequest
    ) -> Fetched[PublishedHandle] | None:
        """See ``Carrier``."""
        if not self._mover.is_planned(fragment):
            await asyncio.to_thread(self._mover.plan, fragment)
        spans = ranges_at(fragment, header.shard_addresses)
        parts = self._mover.parts(fragment, count_shards(header.shard_addresses))
        if self._is_direct(parts, header.max_parts):
            try:
                return await self._fetch_parts(routes, fragment, header, request)
            except DilocoError as error:
                self._on_lost(error)
        if (ranges := await routes.fetch(header, request, spans)) is None:
            return None

        def apply(result: Version, held: PublishedHandle | None) -> PublishedHandle:
            return self._relay(fragment, parts, [change_of(x) for x in ranges], result, held)

        return Fetched(sum(x.num_bytes for x in ranges), apply)

    async def _fetch_parts(
        self, routes: Routes, fragment: Fragment, header: pb.UpdateHeader, request: pb.WatchRequest
    ) -> Fetched[PublishedHandle] | None:
        fetched = self._held.add(Handle())
        number = self._held.number
        counting = asyncio.create_task(self._count_chunks(routes))
        try:
            sizes = await self._calls.transfer_keeping(
                fetched, self.connections.fetch, self.member, header, request, number(fetched)
            )
        finally:
            await cancel(counting)
        if None in sizes:
            return None
        num_bytes = sum(filter(None, sizes))
        routes.record_chunk((fragment.index, "parts"), num_bytes)

        def run(use: UpdateValues) -> list[bytes]:
            return self._calls.run(self._shares.apply_fetched, number(fetched), fragment.index, use)

        return Fetched(num_bytes, partial(self._apply, run, fragment))

    async def _count_chunks(self, routes: Routes) -> None:
        """Counts the other ranks' progress in a long fetch as the learner's, until cancelled."""
        with contextlib.suppress(DilocoError):  # The fetch fails too.
            before = 0
            while True:
                await asyncio.sleep(_COUNT_S)
                total = sum(await self._calls.transfer(self.connections.count_chunks))
                if total != before:
                    routes.record_chunk("other ranks", total)
                before = total

    def apply(
        self, fragment: Fragment, update: StagedUpdate, held: tuple[Version, PublishedHandle] | None
    ) -> PublishedHandle:
        """See ``Carrier``."""
        change = update.change(held)
        parts = self._mover.parts(fragment)
        base = None if held is None else held[1]
        return self._relay(fragment, parts, [change], update.result, base)

    def _relay(
        self,
        fragment: Fragment,
        parts: Sequence[Part],
        changes: Sequence[RangeChange],
        result: Version,
        held: PublishedHandle | None,
    ) -> PublishedHandle:
        rows, data = cut_changes(parts, changes)

        def run(use: UpdateValues) -> list[bytes]:
            return self._calls.scatter(data, self._shares.apply_relayed, rows, fragment.index, use)

        return self._apply(run, fragment, result, held)

    def _apply(
        self,
        run: Callable[[UpdateValues], Sequence[bytes]],
        fragment: Fragment,
        result: Version,
        held: PublishedHandle | None,
    ) -> PublishedHandle:
        """Runs a job that applies and stages an update, and checks the whole fragment's digest."""
        published = self._held.add(PublishedHandle())
        with self._mover.staging(fragment, published) as blocks:
            use = UpdateValues(
                base=self._held.number_or_none(held),
                result=self._held.number(published),
                blocks=self._held.number_or_none(blocks),
            )
            replies = run(use)
            if DigestKind.of(result.digest) is DigestKind.XXH3:
                digest = self._joined_digest(fragment, replies)
            else:
                digest = self._sha256(fragment, published)
            check_digest(fragment.index, digest, result)
        return published

    def _sha256(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """SHA-256 cannot be divided, so the ranges pass through rank 0 one after the other."""
        hashed = hashlib.sha256()
        number = self._held.number(published)
        for rank, *_ in self._mover.parts(fragment):
            hashed.update(self._calls.run(self._shares.read_range, number, rank)[rank])
        return hashed.digest()


def _in_order(parts: Sequence[Part], by_rank: Iterable[Sequence[T]]) -> list[T]:
    """Takes each rank's items, one for each of its parts, and sorts them like ``parts``."""
    remaining = [iter(items) for items in by_rank]
    return [next(remaining[part.rank]) for part in parts]


def _join(
    fragment: Fragment,
    wanted: PushFormat,
    parts: Sequence[Part],
    encodings: Sequence[types_pb2.Encoding],
    part_payloads: Sequence[Payload],
) -> Encoded:
    """Returns the push that a single process would have encoded."""
    rows = list(zip(parts, encodings, part_payloads, strict=True))

    def join_range(wanted_part: slice) -> tuple[types_pb2.Encoding, Payload]:
        start, stop, _ = wanted_part.indices(fragment.num_elements)
        own = [row for row in rows if start <= row[0].span.start < stop]
        if len(own) == 1:
            return own[0][1:]
        payloads = [(payload, part.span.num_elements) for part, _, payload in own]
        payload = join_payloads(get_codec(wanted.codec), payloads, compress=wanted.compress)
        encoding = types_pb2.Encoding(
            codec=wanted.codec,
            num_elements=stop - start,
            payload_bytes=len(payload),
            digest=payload_digest(payload, wanted.protocol),
        )
        return encoding, payload

    return Encoded(*encode_for(wanted.shards, fragment, join_range))
