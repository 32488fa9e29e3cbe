"""Keeps the run's copy of the model's persistent buffers, such as BatchNorm's statistics.

Buffers belong to no fragment. Each learner instead *offers* its whole set of buffers once per sync,
and again when it leaves. The leader stores the first offer of a sync at once, serves it to the
learners and sends it to the standbys.

A set names the buffers to be merged. The leader averages those buffers in memory over the
learners' offers, weighted by their tokens, and stores the result in place of the first offer.
Because the first offer is already stored, a failover during the averaging still leaves a valid set.

The run's *constants* are the buffers that have had their script's values in every offer. Only those
may be changed by a learner that returns.
"""

import asyncio
import dataclasses
import logging
from collections.abc import AsyncIterator
from typing import Final

from decoupled_diloco.compat.wire import with_flags
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.rpc.wire import incarnation_from
from decoupled_diloco.storage.buffer_sets import (
    MAX_PAYLOAD_BYTES,
    BufferMean,
    BufferReceiver,
    BufferSet,
    constants_in,
    newly_non_finite,
)
from decoupled_diloco.tasks import is_set_within, shield
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.v1 import buffers_pb2 as pb
from synchronizer_server.leader.term import LeaderTerm
from synchronizer_server.rpc.convert import check_id
from synchronizer_server.rpc.limits import MAX_OBSERVERS, MAX_PER_PEER, time_limit

logger = logging.getLogger(__name__)

MAX_MERGE_WAIT_S: Final = 60.0
MAX_UPLOAD_BYTES: Final = 2 * MAX_PAYLOAD_BYTES
"""Bound on all concurrent uploads. A learner sends one at a time, so no learner can use it all."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Merge:
    """An average of buffers in progress. ``learners`` lists the ids that have already offered."""

    global_step: int
    mean: BufferMean
    learners: set[str] = dataclasses.field(default_factory=set)
    closed: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)


class PublishedBuffers:
    """Keeps the newest set of buffers. A set is served only after it is durable.

    A change is finished even if its learner disconnects, so that memory and store agree.

    Attributes:
        current: the set that is served; None before the first.
        uploads: the offers whose payload is arriving.
    """

    def __init__(self, term: LeaderTerm) -> None:
        self._term = term
        self._lock = asyncio.Lock()
        self._merge: _Merge | None = None
        self._log = ChangeLogger(logger)
        self.current: BufferSet | None = None
        self.uploads: list[pb.BufferOffer] = []

    async def load(self) -> None:
        """Reads the stored set. Damage does not stop the run, since learners offer a new one."""
        if not self._term.state.seeded:
            return  # the next seeder uploads its own buffers
        try:
            stored = await self._term.store_runner.submit(self._term.store.read_buffers)
        except DilocoError as error:
            logger.error("%s; the next set that a learner offers will replace it", error.message)
            return
        if stored is not None:
            self._publish(stored)

    async def offer(
        self, requests: AsyncIterator[pb.OfferBuffersRequest]
    ) -> pb.OfferBuffersResponse:
        """Serves one offer. The payload is not read if it is unchanged or would not be kept.

        Raises:
            DilocoError: as `require_current`, `BufferReceiver` and `_accept`;
                OUT_OF_MEMORY_BUDGET, TOO_MANY_STREAMS, NO_PROGRESS, TRUNCATED.
        """
        first = await self._term.limits.opening("offer", requests, "an offer of buffers", "header")
        needs_payload = await self._handle_offer(first.header, requests)
        return with_flags(pb.OfferBuffersResponse(needs_payload=needs_payload))

    async def fetch(
        self, request: pb.FetchBuffersRequest
    ) -> AsyncIterator[pb.FetchBuffersResponse]:
        """Yields the current set of buffers, or nothing if the run has none.

        Raises:
            DilocoError: RUN_MISMATCH, TOO_MANY_STREAMS, UNAVAILABLE.
        """
        self._term.require_run(request.run_id)
        learner_id = request.learner_id and check_id(request.learner_id, "learner_id")
        most = MAX_PER_PEER if learner_id else MAX_OBSERVERS
        with self._term.limits.hold("fetch", learner_id, most):
            if learner_id and request.merge_wait_seconds > 0:
                await self._finish_merge(request.merge_wait_seconds)
            if (current := self.current) is not None:
                for message in current.messages():
                    yield message

    async def _handle_offer(
        self, offer: pb.BufferOffer, requests: AsyncIterator[pb.OfferBuffersRequest]
    ) -> bool:
        """Handles an offer whose header has been read. Returns True if its payload is needed."""
        check_id(offer.learner_id, "learner_id")
        self._term.sender_of(offer)
        await shield(self._narrow_constants(constants_in(offer.buffers)))
        digest = offer.buffers.digest
        current = self.current
        is_awaited = self._awaits(offer)
        is_known = current is not None and digest == current.digest
        if not digest or is_known or (is_awaited and not offer.num_tokens):
            if offer.is_last or is_awaited or offer.num_tokens:
                same = current if is_known and offer.num_tokens else None
                await shield(self._accept(offer, same))
            return False
        # A seed or a last offer is not repeated, so it cannot rely on an upload that may yet fail.
        may_skip = self._term.state.seeded and not offer.is_last and not offer.num_tokens
        if not (is_awaited or self._wants(offer)) or (may_skip and self._is_arriving(offer)):
            return False
        if not offer.has_payload:
            return True
        receiver = BufferReceiver(offer.buffers)
        with self._term.limits.hold("offer", offer.learner_id, 1):
            if sum(x.buffers.payload_bytes for x in (*self.uploads, offer)) > MAX_UPLOAD_BYTES:
                why = "other learners are sending their buffers; try again"
                raise DilocoError(Reason.OUT_OF_MEMORY_BUDGET, why)
            self.uploads.append(offer)
            try:
                offered = await _receive(receiver, requests, self._term.settings.push_timeout_s)
                self._term.sender_of(offer)
                await shield(self._accept(offer, offered))
            finally:
                self.uploads.remove(offer)
        return False

    def _wants(self, offer: pb.BufferOffer) -> bool:
        """Whether an offer would replace the current set. The first offer for a step wins."""
        state = self._term.state
        current = self.current
        if not state.seeded:
            return state.seeder == (offer.learner_id, incarnation_from(offer.incarnation))
        if offer.buffers.global_step > state.committed:
            return False
        # A set from beyond the committed step belongs to rounds that were discarded.
        if current is None or current.global_step > state.committed:
            return True
        if offer.is_last:
            return offer.buffers.global_step > current.global_step
        return self._full_syncs(offer.buffers.global_step) > self._full_syncs(current.global_step)

    def _awaits(self, offer: pb.BufferOffer) -> bool:
        """Whether a mean is waiting for this offer."""
        merge = self._merge
        state = self._term.state
        if merge is None or offer.learner_id in merge.learners:
            return False
        steps = (merge.global_step, offer.buffers.global_step)
        total = state.last_step or 0
        # The final set is a mean of its own, even if the run ends within a full sync.
        periods = {(self._full_syncs(step), 0 < total <= step) for step in steps}
        return len(periods) == 1 and offer.buffers.global_step <= state.committed

    def _is_arriving(self, offer: pb.BufferOffer) -> bool:
        """Whether another learner is already sending its set of the same full sync."""
        number = self._full_syncs(offer.buffers.global_step)
        return any(self._full_syncs(other.buffers.global_step) == number for other in self.uploads)

    async def _narrow_constants(self, offered: frozenset[int] | None) -> None:
        """Drops the constants that an offer lacks, whether or not its payload is wanted.

        Raises:
            DilocoError: UNAVAILABLE where the store fails.
        """
        async with self._lock:
            current = self.current
            if offered is not None and current and not offered >= (current.constants or set()):
                await self._keep(dataclasses.replace(current, constants=offered))

    async def _finish_merge(self, wait_s: float) -> None:
        """Waits up to ``wait_s`` for the missing offers of a mean, then stores the mean.

        Raises:
            DilocoError: UNAVAILABLE where the store fails.
        """
        merge = self._merge
        if merge and not await is_set_within(merge.closed, min(wait_s, MAX_MERGE_WAIT_S)):
            await shield(self._give_up_on(merge))

    async def _give_up_on(self, merge: _Merge) -> None:
        async with self._lock:
            if merge is self._merge:  # The last offer may have closed it just after the timeout.
                await self._close_merge()

    async def _accept(self, offer: pb.BufferOffer, offered: BufferSet | None) -> None:
        """Makes a set the current one, or adds it to a mean, unless another offer came first.

        Args:
            offer: the offer.
            offered: its set; None confirms the current one for the offer's global step.

        Raises:
            DilocoError: MALFORMED; NON_FINITE where finite values would be replaced by NaN or
                infinity; UNAVAILABLE where the store fails.
        """
        async with self._lock:
            # Another offer may have won while this one's payload arrived, so ask again.
            is_awaited = self._awaits(offer)
            if not is_awaited and not self._wants(offer):
                return
            if offered is not None:
                await self._term.tensors_runner.submit(lambda: self._check(offered))
            if not is_awaited:
                await self._close_merge()
                await self._replace(offer, offered)
            if self._merge is not None:
                await self._add(self._merge, offer, offered)

    async def _replace(self, offer: pb.BufferOffer, offered: BufferSet | None) -> None:
        if (chosen := offered or self.current) is None:
            return
        kept = dataclasses.replace(chosen, global_step=offer.buffers.global_step)
        await self._keep(kept)
        if offered is not None and offer.num_tokens:
            mean = await self._term.tensors_runner.submit(lambda: BufferMean(kept))
            self._merge = _Merge(global_step=offer.buffers.global_step, mean=mean)

    async def _add(self, merge: _Merge, offer: pb.BufferOffer, offered: BufferSet | None) -> None:
        roster = self._term.state.roster
        learner = roster.find(offer.learner_id)
        if offered is not None and offer.num_tokens and learner and not learner.quarantine:
            tokens = offer.num_tokens
            await self._term.tensors_runner.submit(lambda: merge.mean.add(offered, tokens))
        merge.learners.add(offer.learner_id)
        if all(x.learner_id in merge.learners for x in roster.taking_part()):
            await self._close_merge()

    async def _close_merge(self) -> None:
        if (merge := self._merge) is None:
            return
        try:
            mean = await self._term.tensors_runner.submit(merge.mean.result)
            if mean != self.current:
                await self._keep(mean)
        finally:
            self._merge = None
            merge.closed.set()

    async def _keep(self, buffers: BufferSet) -> None:
        if self._term.closed:  # A follower may own the store by now.
            raise DilocoError(Reason.DRAINING, "the synchronizer is stopping; try again")
        # A mean that began before `_narrow_constants` must not bring a dropped constant back.
        known = self.current.constants if self.current and self._term.state.seeded else None
        if known is not None and buffers.constants is not None:
            buffers = dataclasses.replace(buffers, constants=known & buffers.constants)
        try:
            await self._term.store_runner.submit(lambda: self._term.store.keep_buffers(buffers))
        except DilocoError as error:
            message = f"the buffers could not be stored: {error.message}"
            self._log.log("buffers", str(error.reason), message, level=logging.WARNING)
            raise DilocoError(Reason.UNAVAILABLE, message) from error
        self._log.forget("buffers")
        self._publish(buffers)

    def _check(self, offered: BufferSet) -> None:
        arrays = offered.float_arrays()
        if not self._term.state.seeded:
            return  # the initial values are the model's own, whatever they are
        before = {} if self.current is None else self.current.float_arrays()
        if names := newly_non_finite(arrays, before):
            raise DilocoError(
                Reason.NON_FINITE,
                f"buffer {names[0][:200]!r} holds NaN or infinity; the run keeps its earlier set",
            )

    def _publish(self, buffers: BufferSet) -> None:
        self.current = buffers
        if self._term.replicas is not None:
            self._term.replicas.leader.send_file(buffers)

    def _full_syncs(self, global_step: int) -> int:
        return global_step // max(self._term.updates.num_fragments, 1)


async def _receive(
    receiver: BufferReceiver, requests: AsyncIterator[pb.OfferBuffersRequest], timeout_s: float
) -> BufferSet:
    silence = f"no chunk of the buffers arrived for {timeout_s:g} s; try again"
    while True:
        async with time_limit(timeout_s, silence):
            request = await anext(aiter(requests), None)
        if request is None:
            raise DilocoError(Reason.TRUNCATED, "the buffers ended early; send them again")
        if (offered := receiver.add(request.chunk)) is not None:
            return offered
