"""Rank 0's side of the work on an island's fragments: it directs the ranks and holds no values.

Each rank owns a range of every fragment. Rank 0 refers to a value, such as a fragment's published
copy, by a handle, and the ranks know the value by that handle's number. They free their shares once
the handle is gone, so a method must keep the handle until their job has ended. ``held.add`` makes
an object the handle of a new value, which a job then fills.

Each rank sends and fetches its own parts. If a rank cannot, or the synchronizer accepts no parts,
rank 0 *relays*: it joins the encoded parts of a push, and splits each update. The ranks still do
the arithmetic then, and the synchronizer receives the same values.
"""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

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
from learner_client.model.handles import Capture, Handle, PublishedHandle, ResidualHandle
from learner_client.sync.carrier import Carrier, Encoded, Fetched, PushFormat
from learner_client.sync.push_messages import (
    Parts,
    combine_encodings,
    count_shards,
    encode_for,
    ranges_at,
)
from learner_client.sync.routes import Routes
from learner_client.sync.updates import RangeChange, StagedUpdate, check_digest, decode_range
from learner_client.sync.uplink import Upload
from learner_client.transport.tasks import cancel

_LOG = logging.getLogger(__name__)


_COUNT_INTERVAL_S: Final = 3.0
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
        self._learner_id = ""
        self._has_warned_of_relaying = False
        self.are_connected = False
        self._probing: asyncio.Task[None] | None = None

    @property
    def tensors(self) -> tuple[TensorSpec, ...]:
        """The names, shapes and dtypes of the whole model's trainable tensors."""
        return self._tensors

    # -- the ranks' connections ------------------------------------------------------------

    async def connect(self, routes: Routes, leader: str, caller: pb.WatchRequest) -> None:
        """Records the leader's address, and finds out whether all ranks reach it.

        Only the first call waits for that answer. While a rank fails, a task keeps trying.
        """
        if self._connections is None:
            return
        is_first = self._member is None
        self._connections.own_routes = routes
        await self.aclose()
        self._member = Membership(leader, caller)
        self._learner_id = caller.watcher_id
        if is_first:
            await self._probe()
        if not self.are_connected:
            self._probing = asyncio.create_task(self._keep_probing(begins_at_once=not is_first))

    async def aclose(self) -> None:
        """Stops the attempts to connect the other ranks."""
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
        """The leader's address and the learner's identity, as of the last `connect`."""
        assert self._member is not None, "connected"
        return self._member

    async def _probe(self) -> None:
        """Has every rank ping the leader, and sets `are_connected` if all succeed."""
        try:
            await self._calls.transfer(self.connections.reach, self.member)
        except DilocoError as error:
            self._warn_of_relaying(f"another rank cannot reach the leader: {error.message}")
        else:
            self.are_connected = True

    async def _keep_probing(self, *, begins_at_once: bool = False) -> None:
        backoff = Backoff(first_s=1.0, most_s=_MOST_RETRY_S)
        if begins_at_once:
            await self._probe()
        while not self.are_connected:
            await asyncio.sleep(backoff.failed(random=1.0))  # Without jitter.
            await self._probe()

    def _fall_back_to_relaying(self, error: DilocoError) -> None:
        _LOG.info("%s: rank 0 takes over a transfer: %s", self._learner_id, error)
        self.are_connected = False
        if self._probing is None or self._probing.done():
            self._probing = asyncio.create_task(self._keep_probing())

    def _can_ranks_transfer(self, parts: Sequence[Part], max_parts: int) -> bool:
        """Whether each rank may transfer its own parts. A shard accepts at most ``max_parts``."""
        if not self.are_connected:
            return False
        if (most := max(x.siblings for x in parts)) > max_parts:
            self._warn_of_relaying(
                f"{most} ranks would connect to a process that takes {max_parts}; raise the "
                "synchronizer's max_peer_streams, or add shards"
            )
        return all(x.siblings <= max_parts for x in parts)

    def _warn_of_relaying(self, why: str) -> None:
        if not self._has_warned_of_relaying:
            _LOG.warning(
                "%s: rank 0 carries the bytes of all ranks, because %s", self._learner_id, why
            )
        self._has_warned_of_relaying = True

    # -- published copies ------------------------------------------------------------------

    def read(self, fragment: Fragment) -> PublishedHandle:
        """Copies a fragment from the model, and returns it as a published copy."""
        copy = self._held.add(Handle())
        published = self._held.add(PublishedHandle())
        self._mover.copy(fragment, copy)
        number_of = self._held.number
        self._calls.run(self._shares.publish, number_of(copy), number_of(published))
        return published

    def write(
        self,
        fragment: Fragment,
        published: PublishedHandle,
        since: Capture | PublishedHandle | None = None,
    ) -> None:
        """Writes a published copy into the model, and keeps the steps after ``since``, if given.

        It waits for the other ranks only if that was not staged in the background.
        """
        self._mover.write(fragment, published, since)

    def stage_pushed(self, fragment: Fragment, published: PublishedHandle, pushed: Capture) -> None:
        """Prepares ``pushed`` on all ranks in the background, so that `write` need not wait."""
        self._mover.stage_pushed(fragment, published, pushed)

    def capture(self, fragment: Fragment, capture: Capture) -> None:
        """Has each rank copy its elements of a fragment. They travel only if a push needs them."""
        self._mover.copy(fragment, self._held.add(capture))

    def digest(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """Returns a published copy's digest, for which each rank hashes its own range."""
        replies = self._calls.run(self._shares.digest, self._held.number(published))
        return self._join_digests(fragment, replies)

    def _join_digests(self, fragment: Fragment, slab_digests_by_rank: Sequence[bytes]) -> bytes:
        """Combines the ranks' partial digests, in the order of their ranges in the fragment."""
        ranges = self._mover.parts(fragment)
        return digest_of_slabs(slab_digests_by_rank[x.rank] for x in ranges)

    # -- pushes ----------------------------------------------------------------------------

    def encode_seed(
        self, fragment: Fragment, published: PublishedHandle, wanted: PushFormat
    ) -> Encoded:
        """Encodes a fragment's initial weights for a new run."""
        return self._encode(fragment, wanted, PushValues(base=self._held.number(published)))

    def encode_push(
        self,
        fragment: Fragment,
        base: PublishedHandle,
        local: Capture,
        feedback: ResidualHandle | None,
        wanted: PushFormat,
    ) -> Encoded:
        """Encodes ``base - local``, plus ``feedback``, the codec's error in the last push."""
        has_feedback = wanted.feedback_decay is not None
        residual = self._held.add(ResidualHandle()) if has_feedback else None
        values = PushValues(
            base=self._held.number(base),
            copy=self._held.number(local),
            feedback=self._held.number_or_none(feedback),
            residual=self._held.number_or_none(residual),
        )
        return self._encode(fragment, wanted, values)._replace(residual=residual)

    def _encode(self, fragment: Fragment, wanted: PushFormat, values: PushValues) -> Encoded:
        """Has each rank encode its parts, and keep them for upload or return them for relaying."""
        parts = self._mover.parts(fragment, count_shards(wanted.shards))
        # Without a handle to keep their payloads under, the ranks return them to rank 0.
        payloads = (
            self._held.add(Handle()) if self._can_ranks_transfer(parts, wanted.max_parts) else None
        )
        values = values._replace(payloads=self._held.number_or_none(payloads))
        replies = self._calls.run(self._shares.encode, fragment.index, wanted, values)
        # A tensor counts as frozen only if every rank finds it so.
        frozen = sorted(set.intersection(*(set(x.frozen) for x in replies)))
        encodings = _order_like(parts, (x.encodings for x in replies))
        if payloads is None:
            returned = _order_like(
                parts, ([bulk.data for bulk in reply.payloads] for reply in replies)
            )
            return _join_parts(fragment, wanted, parts, encodings, returned)._replace(frozen=frozen)
        by_shard: dict[int, list[types_pb2.Encoding]] = {}
        for part, encoding in zip(parts, encodings, strict=True):
            by_shard.setdefault(part.elements.shard, []).append(encoding)
        range_encodings = [
            combine_encodings(of_shard, has_parts=True) for of_shard in by_shard.values()
        ]
        upload = partial(self._upload, parts, encodings, payloads)
        if not wanted.shards:
            whole = range_encodings[0]  # The leader receives the fragment as one range.
            body = Parts(ranges=(), num_bytes=whole.payload_bytes, upload=upload)
            return Encoded(whole, body, frozen=frozen)
        whole = combine_encodings(range_encodings)
        body = Parts(range_encodings, whole.payload_bytes, upload, addresses=wanted.shards)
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
        """Has each rank send its parts. If one fails, rank 0 collects and sends them all."""
        # The ranks need only the fields that identify the push.
        short_header = pb.PushHeader(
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
                short_header,
                shards,
                upload.chunk_bytes,
                number,
            )
        except DilocoError as error:
            self._fall_back_to_relaying(error)
            replies = await asyncio.to_thread(self._take_payloads, payloads)
            for part, encoding, payload in zip(
                parts, encodings, _order_like(parts, replies), strict=True
            ):
                part_upload = Upload(upload.chunk_bytes)
                await routes.upload(
                    short_header, part_payload(part, encoding, payload, shards), part_upload
                )
        upload.record_sent()

    def _take_payloads(self, payloads: Handle) -> list[list[Payload]]:
        """Returns each rank's payloads.

        The argument keeps the handle alive, even if the push is cancelled while this job runs.
        """
        replies = self._calls.run(self._shares.read_payloads, self._held.number(payloads))
        return [[bulk.data for bulk in reply] for reply in replies]

    # -- updates ---------------------------------------------------------------------------

    async def fetch(
        self,
        routes: Routes,
        fragment: Fragment,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
    ) -> Fetched[PublishedHandle] | None:
        """Fetches an announced update, on all ranks if possible. Returns None if it is outdated."""
        if not self._mover.is_planned(fragment):
            await asyncio.to_thread(self._mover.plan, fragment)
        shard_ranges = ranges_at(fragment, header.shard_addresses)
        parts = self._mover.parts(fragment, count_shards(header.shard_addresses))
        if self._can_ranks_transfer(parts, header.max_parts):
            try:
                return await self._fetch_parts(routes, fragment, header, request)
            except DilocoError as error:
                self._fall_back_to_relaying(error)
        if (ranges := await routes.fetch(header, request, shard_ranges)) is None:
            return None

        def apply(result: Version, base: PublishedHandle | None) -> PublishedHandle:
            return self._apply_relayed(
                fragment, parts, [decode_range(x) for x in ranges], result, base
            )

        return Fetched(sum(x.num_bytes for x in ranges), apply)

    async def _fetch_parts(
        self,
        routes: Routes,
        fragment: Fragment,
        header: pb.UpdateHeader,
        request: pb.FetchRangeRequest,
    ) -> Fetched[PublishedHandle] | None:
        """Has each rank download its parts. Returns None if any finds the update outdated."""
        fetched = self._held.add(Handle())
        number_of = self._held.number
        counting = asyncio.create_task(self._count_chunks(routes))
        try:
            sizes = await self._calls.transfer_keeping(
                fetched, self.connections.fetch, self.member, header, request, number_of(fetched)
            )
        finally:
            await cancel(counting)
        if None in sizes:
            return None
        num_bytes = sum(filter(None, sizes))
        routes.record_chunk((fragment.index, "parts"), num_bytes)

        def run(values: UpdateValues) -> list[bytes]:
            return self._calls.run(
                self._shares.apply_fetched, number_of(fetched), fragment.index, values
            )

        return Fetched(num_bytes, partial(self._apply, run, fragment))

    async def _count_chunks(self, routes: Routes) -> None:
        """Counts the other ranks' progress in a long fetch as the learner's, until cancelled."""
        with contextlib.suppress(DilocoError):  # The fetch fails too.
            before = 0
            while True:
                await asyncio.sleep(_COUNT_INTERVAL_S)
                total = sum(await self._calls.transfer(self.connections.count_chunks))
                if total != before:
                    routes.record_chunk("other ranks", total)
                before = total

    def apply(
        self, fragment: Fragment, update: StagedUpdate, held: tuple[Version, PublishedHandle] | None
    ) -> PublishedHandle:
        """Divides an update that rank 0 has received among the ranks, and returns the new copy."""
        change = update.decode(held)
        parts = self._mover.parts(fragment)
        _, base = held or (None, None)
        return self._apply_relayed(fragment, parts, [change], update.result, base)

    def _apply_relayed(
        self,
        fragment: Fragment,
        parts: Sequence[Part],
        changes: Sequence[RangeChange],
        result: Version,
        base: PublishedHandle | None,
    ) -> PublishedHandle:
        """Sends each rank its slice of an update that rank 0 holds, and has it applied."""
        rows, data = cut_changes(parts, changes)

        def run(values: UpdateValues) -> list[bytes]:
            return self._calls.scatter(
                data, self._shares.apply_relayed, rows, fragment.index, values
            )

        return self._apply(run, fragment, result, base)

    def _apply(
        self,
        run: Callable[[UpdateValues], Sequence[bytes]],
        fragment: Fragment,
        result: Version,
        base: PublishedHandle | None,
    ) -> PublishedHandle:
        """Runs a job that applies and stages an update, and checks the whole fragment's digest."""
        published = self._held.add(PublishedHandle())
        # Staging sends the result on to the ranks that will write it into the model. ``blocks`` is
        # None if too many fragments are staged already.
        with self._mover.staging(fragment, published) as blocks:
            values = UpdateValues(
                base=self._held.number_or_none(base),
                result=self._held.number(published),
                blocks=self._held.number_or_none(blocks),
            )
            replies = run(values)
            if DigestKind.of(result.digest) is DigestKind.XXH3:
                digest = self._join_digests(fragment, replies)
            else:  # A version from a store of release 0.1.0.
                digest = self._compute_sha256(fragment, published)
            check_digest(fragment.index, digest, result)
        return published

    def _compute_sha256(self, fragment: Fragment, published: PublishedHandle) -> bytes:
        """Hashes the ranges on rank 0, one after the other, because SHA-256 cannot be divided."""
        hashed = hashlib.sha256()
        number = self._held.number(published)
        for part in self._mover.parts(fragment):
            hashed.update(
                self._calls.run(self._shares.read_range, number, part.rank)[part.rank].data
            )
        return hashed.digest()


def _order_like[T](parts: Sequence[Part], by_rank: Iterable[Sequence[T]]) -> list[T]:
    """Returns the ranks' items, of which each rank has one per part, in the order of ``parts``."""
    remaining = [iter(items) for items in by_rank]
    return [next(remaining[part.rank]) for part in parts]


def _join_parts(
    fragment: Fragment,
    wanted: PushFormat,
    parts: Sequence[Part],
    encodings: Sequence[types_pb2.Encoding],
    part_payloads: Sequence[Payload],
) -> Encoded:
    """Returns the push that a single process would have encoded."""

    def join_range(wanted_part: slice) -> tuple[types_pb2.Encoding, Payload]:
        start, stop, _ = wanted_part.indices(fragment.num_elements)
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

    return Encoded(*encode_for(wanted.shards, fragment, join_range))
