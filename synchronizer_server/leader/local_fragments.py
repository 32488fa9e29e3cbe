"""Holds and merges the fragments in the leader's own process."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Sequence
from functools import cached_property, partial
from typing import Final

import numpy as np

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.kernels import Floats
from decoupled_diloco.layout import Range
from decoupled_diloco.outer import FragmentState
from decoupled_diloco.rpc.wire import malformed, version_from
from decoupled_diloco.storage.fragment_files import LogEntry
from decoupled_diloco.v1 import synchronizer_pb2 as pb
from decoupled_diloco.v1.shard_pb2 import AddRange, PrepareRange
from decoupled_diloco.v1.types_pb2 import Encoding
from decoupled_diloco.values.versions import Version
from synchronizer_server.capacity.flattening import Hub
from synchronizer_server.core import events as ev
from synchronizer_server.core.records import RoundRecord
from synchronizer_server.fragments import fetches
from synchronizer_server.fragments.arrivals import Arrival, Arrivals
from synchronizer_server.fragments.merger import SMALL_ELEMENTS, Merged, shift_to
from synchronizer_server.fragments.pending_pushes import PendingPush
from synchronizer_server.fragments.updates import FragmentVersion, KeptCopies, Update
from synchronizer_server.leader.fragments import Fragments
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.merge.accumulate import Summands
from synchronizer_server.rpc.stripes import WatchStripes
from synchronizer_server.store.cut import Cut

logger = logging.getLogger(__name__)


_NO_SHARDS: Final = "a range was sent to a synchronizer without shards"

_MIN_AHEAD_BYTES: Final = 1 << 20
"""Smaller gradients are not written ahead, because the extra sync would cost more than it saves."""


class LocalFragments(Fragments):
    """The `Fragments` of a synchronizer without shards, which holds each as its one range."""

    def __init__(self, term: LeaderTerm) -> None:
        super().__init__()
        self._term = term
        self._updates = term.updates
        self._arrivals = Arrivals(term.striped_pushes)
        self._expected: dict[PendingPush, Arrival] = {}
        self._seeds: dict[PendingPush, Floats] = {}
        self._targets: dict[int, dict[Version, Floats]] = {}
        self.kept = KeptCopies(self._updates, term.scratch, term.snapshot_runner)

    @cached_property
    def hub(self) -> Hub:
        """See `Fragments`."""
        return Hub.of_this_process()

    @property
    def max_parts(self) -> int:
        """See `Fragments`."""
        return self._term.max_parts

    def close(self) -> None:
        """Frees the versions that were read for rollbacks or kept for readers."""
        self.kept.keep_only(())
        self._targets.clear()

    # -- pushes -----------------------------------------------------------------------------------

    async def push_range(
        self, key: ev.PushKey, header: pb.PushHeader, requests: AsyncIterator[pb.PushRequest]
    ) -> pb.PushResponse:
        """See `Fragments`."""
        if header.shard:
            raise malformed(_NO_SHARDS)
        return await self._arrivals.push(key, header, requests, self._term.settings.push_timeout_s)

    async def stage(
        self,
        transfer: PendingPush,
        encodings: Sequence[Encoding],
        on_progress: Callable[[int], None],
    ) -> None:
        """See `Fragments`."""
        arrival = self._arrivals.expect(transfer.key, encodings[0], on_progress)
        self._expected[transfer] = arrival
        transfer.answer.add_done_callback(lambda _: self.forget(transfer))
        payload = await arrival.take(self._term.tensors_runner)
        await self.stage_whole(transfer, memoryview(payload))

    async def stage_whole(self, transfer: PendingPush, payload: memoryview) -> None:
        """See `Fragments`."""
        merger = self._term.merger
        _, _, global_step, fragment = transfer.key
        if not global_step:
            decode_seed = partial(merger.decode_seed, payload, fragment)
            self._seeds[transfer] = await self._term.tensors_runner.submit(decode_seed)
            return
        decode = partial(merger.decode, transfer.encoding.codec, payload, fragment)
        vector, transfer.norm = await self._work_on(transfer, decode)
        transfer.norms = vector.norms
        transfer.sample = vector.sample
        if not transfer.answer.done():  # Otherwise it has been left out, and frees its payload.
            transfer.vector = vector

    async def store_seed(self, transfer: PendingPush) -> None:
        """See `Fragments`. The store gets all fragments together, with the first record."""
        self.seed[transfer.key.fragment] = FragmentState.seeded(self._seeds[transfer])

    def _work_on[T](self, transfer: PendingPush, job: Callable[[], T]) -> asyncio.Future[T]:
        """Submits a job that only computes on one push."""
        runner = self._term.tensors_runner
        is_brief = self._term.merger.num_elements(transfer.key.fragment) <= SMALL_ELEMENTS
        return runner.submit_brief(job) if is_brief else runner.submit(job)

    def forget(self, transfer: PendingPush) -> None:
        """See `Fragments`."""
        self._seeds.pop(transfer, None)
        if (arrival := self._expected.pop(transfer, None)) is not None:
            self._arrivals.forget(arrival)

    def add(self, transfer: PendingPush, answer: pb.PushResponse, order: AddRange) -> None:
        """See `Fragments`."""
        (_, _, global_step, fragment) = transfer.key
        vector = transfer.vector
        assert vector is not None, "a staged push is decoded"
        state = self._updates.state(fragment)
        weight = order.weight
        age = order.age
        base = version_from(order.base) if order.HasField("base") else None
        update = self._updates.newest_update(fragment) if order.base_is_previous else None

        def add() -> None:
            if weights := tuple(order.summed_weights):
                summands = Summands(weights, np.frombuffer(order.summed_norms))
                self._term.merger.add_site_sum(global_step, fragment, vector.vector, summands)
                return
            shift = None
            if base is not None:
                read_base = partial(self._term.store.state_at, fragment, base)
                shift = shift_to(state.published, read_base, update.vector if update else None)
            self._term.merger.add(
                global_step, fragment, vector, weight, shift=shift, momentum=state.momentum, age=age
            )

        async def settle(added: asyncio.Future[None]) -> None:
            await added
            transfer.settle(answer)

        reads_store = base is not None and update is None
        runner = self._term.tensors_runner
        added = runner.submit(add) if reads_store else self._work_on(transfer, add)
        if added.done() and added.exception() is None:
            transfer.settle(answer)
        else:
            self._term.spawn(settle(added))

    # -- rounds -----------------------------------------------------------------------------------

    async def merge(self, order: PrepareRange) -> Merged:
        """See `Fragments`."""
        fragment = order.fragment
        base = self._updates.version(fragment)
        state = self._updates.state(fragment)
        merger = self._term.merger

        def merge() -> Merged:
            gradient = merger.take_sum(
                order.global_step, order.damping, skips_flattening=order.skips_flattening
            )
            return merger.merge(
                order.global_step,
                fragment,
                base,
                state,
                chosen=order.codec,
                compress=order.compress,
                gradient=gradient,
                frozen=order.frozen_pieces,
                on_gradient=partial(self._write_ahead, fragment),
            )

        return await self._term.tensors_runner.submit(merge)

    def _write_ahead(self, fragment: int, entry: LogEntry) -> None:
        """Lets the store write a large gradient during the outer step. Runs in the tensor job."""
        if len(entry.step.gradient) >= _MIN_AHEAD_BYTES:
            self._term.store.write_ahead(fragment, entry)

    async def prepare_roll_back(self, fragment: int, target: Version) -> None:
        """Reads a retained version, so that `roll_back` does not depend on its files."""
        copy = await self._older_copy(fragment, target)
        self._targets.setdefault(fragment, {})[target] = copy

    def cancel_roll_back(self, fragment: int) -> None:
        """See `Fragments`."""
        self._targets.pop(fragment, None)

    async def roll_back(self, global_step: int, fragment: int, target: Version) -> Merged:
        """See `Fragments`."""
        prepared = self._targets.pop(fragment, {}).get(target)
        copy = await self._older_copy(fragment, target) if prepared is None else prepared
        roll_back = partial(self._term.merger.roll_back, global_step, fragment, copy)
        return await self._term.tensors_runner.submit(roll_back)

    async def _older_copy(self, fragment: int, version: Version) -> Floats:
        rebuild = partial(self._term.store.state_at, fragment, version)
        return (await self._term.tensors_runner.submit(rebuild)).published

    async def commit(self, record: RoundRecord, *, lacks_standby: bool) -> None:
        """See `Fragments`. A failed sync is only logged: the record survives a process crash."""
        if lacks_standby:
            try:
                await self._term.store_runner.submit(self._term.store.flush)
            except DilocoError as error:
                logger.warning("the newest rounds would not survive a power cut: %s", error)

    # -- readers ----------------------------------------------------------------------------------

    async def updates_for(self, fragment: int, held: Version | None) -> Sequence[Update]:
        """See `Fragments`."""
        return self._updates.plan(fragment, held)

    async def fetch_range(
        self, fetch: pb.FetchRangeRequest, stripes: WatchStripes
    ) -> AsyncGenerator[pb.WatchResponse]:
        """See `Fragments`."""
        wanted = fetch.range
        runner = self._term.digest_runner
        if wanted.shard:
            raise malformed(_NO_SHARDS)
        if wanted.fragment >= self._updates.num_fragments:
            raise DilocoError(Reason.UNKNOWN_FRAGMENT, f"there is no fragment {wanted.fragment}")
        whole = Range(0, 0, self._term.merger.num_elements(wanted.fragment))
        for update in await fetches.updates_for(self._updates, wanted, whole, runner, self.kept):
            async for message in fetches.messages_of(update, fetch.max_chunk_bytes, stripes):
                yield message

    async def keep_only(self, versions: Collection[FragmentVersion]) -> None:
        """See `Fragments`."""
        self.kept.keep_only(versions)

    def pin(self, cut: Cut, on_copied: Callable[[], None]) -> asyncio.Future[None]:
        """See `Fragments`."""
        return self._term.snapshot_runner.submit(partial(self._term.store.pin, cut))
