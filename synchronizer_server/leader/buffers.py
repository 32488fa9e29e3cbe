"""Selects, stores and replicates the run's persistent buffers."""

from __future__ import annotations

import asyncio
import dataclasses
import logging
from collections.abc import Callable

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.buffer_sets import BufferSet, newly_non_finite
from decoupled_diloco.telemetry.logs import ChangeLogger
from decoupled_diloco.values.versions import Incarnation
from synchronizer_server.leader.dependencies import Dependencies

logger = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    """A learner's offer of its buffers; see ``BufferOffer`` in the proto."""

    learner_id: str
    incarnation: Incarnation
    global_step: int
    is_last: bool


class PublishedBuffers:
    """Keeps the newest set of buffers. A set is served only after it is durable.

    Args:
        deps: the engine's dependencies.
        is_closed: whether the engine has stopped; a follower may own the store by then.

    Attributes:
        current: the set that is served; None before the first.
        uploads: the offers whose payload is arriving, with its size in bytes.
    """

    def __init__(self, deps: Dependencies, is_closed: Callable[[], bool]) -> None:
        self._deps = deps
        self._is_closed = is_closed
        self._lock = asyncio.Lock()
        self._log = ChangeLogger(logger)
        self.current: BufferSet | None = None
        self.uploads: list[tuple[Offer, int]] = []

    async def load(self) -> None:
        """Reads the stored set. Damage does not stop the run, since learners offer a new one."""
        committer = self._deps.committer
        if not self._deps.core.state.seeded:
            return  # the next seeder brings its own
        try:
            stored = await committer.store_runner.submit(committer.store.read_buffers)
        except DilocoError as error:
            logger.error("%s; the next set that a learner offers will replace it", error.message)
            return
        if stored is not None:
            self._publish(stored)

    def wants(self, offer: Offer) -> bool:
        """Whether an offer would replace the current set. The first offer for a step wins."""
        state, current = self._deps.core.state, self.current
        if not state.seeded:
            return state.seeder == (offer.learner_id, offer.incarnation)
        if offer.global_step > state.committed:
            return False
        # A set from beyond the committed step belongs to rounds that were discarded.
        if current is None or current.global_step > state.committed:
            return True
        if offer.is_last:
            return offer.global_step > current.global_step
        return self._full_syncs(offer.global_step) > self._full_syncs(current.global_step)

    def is_arriving(self, offer: Offer) -> bool:
        """Whether another learner is already sending its set of the same full sync."""
        number = self._full_syncs(offer.global_step)
        return any(self._full_syncs(other.global_step) == number for other, _ in self.uploads)

    async def accept(self, offer: Offer, offered: BufferSet | None) -> None:
        """Makes a set the current one, unless another offer came first.

        Args:
            offer: the offer.
            offered: its set; None confirms the current one for the offer's global step.

        Raises:
            DilocoError: MALFORMED; NON_FINITE where finite values would be replaced by NaN or
                infinity; UNAVAILABLE where the store fails.
        """
        # The served set must match the store even if the learner disconnects during the write.
        work = asyncio.ensure_future(self._accept(offer, offered))
        work.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.shield(work)

    async def _accept(self, offer: Offer, offered: BufferSet | None) -> None:
        committer = self._deps.committer
        async with self._lock:
            chosen = offered or self.current
            if chosen is None or not self.wants(offer):
                return
            if offered is not None:
                await self._deps.tensors_runner.submit(lambda: self._check(offered))
            if self._is_closed():
                raise DilocoError(Reason.DRAINING, "the synchronizer is stopping; try again")
            kept = dataclasses.replace(chosen, global_step=offer.global_step)
            try:
                await committer.store_runner.submit(lambda: committer.store.keep_buffers(kept))
            except DilocoError as error:
                message = f"the buffers could not be stored: {error.message}"
                self._log.log("buffers", str(error.reason), message, level=logging.WARNING)
                raise DilocoError(Reason.UNAVAILABLE, message) from error
            self._log.forget("buffers")
            self._publish(kept)

    def _check(self, offered: BufferSet) -> None:
        arrays = offered.float_arrays()
        if not self._deps.core.state.seeded:
            return  # the initial values are the model's own, whatever they are
        before = {} if self.current is None else self.current.float_arrays()
        if names := newly_non_finite(arrays, before):
            raise DilocoError(
                Reason.NON_FINITE,
                f"buffer {names[0][:200]!r} holds NaN or infinity; the run keeps its earlier set",
            )

    def _publish(self, buffers: BufferSet) -> None:
        self.current = buffers
        if self._deps.replicas is not None:
            self._deps.replicas.leader.send_buffers(buffers)

    def _full_syncs(self, global_step: int) -> int:
        return global_step // max(self._deps.committer.updates.num_fragments, 1)
