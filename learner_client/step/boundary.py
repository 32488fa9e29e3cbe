"""The inner-step boundary: applies updates, captures snapshots and copies fragments.

All of it runs on the training thread, and is the only place where the library changes the weights.
`Boundary.begin` writes the model that the join has fetched. After each optimizer step, `cross`:

1. Counts the step, and takes the updates that the background thread has verified since the last.
2. Writes them into the model. If the local progress is *void*, for example because its data leases
   were lost, it then overwrites the whole model with the published copy.
3. Captures a checkpoint, if a snapshot is due. Updates beyond the snapshot's cut wait until then.
4. Copies the fragments that the leader may pull before the next boundary.

The session then queues the step's report, so a pull that this report causes finds its copy. Between
steps, `catch_up` writes updates as they arrive, and counts and copies nothing.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.checkpoint.saved_state import ResumePoint, SnapshotCut
from learner_client.data.leased_data import LeasedData
from learner_client.data.leases.values import LeaseProgress
from learner_client.model.buffer_pool import BufferGuard
from learner_client.model.handles import Capture
from learner_client.state.exchange import Exchange
from learner_client.state.grants import Update
from learner_client.sync.carrier import AnyCarrier
from learner_client.sync.state_manager import StateManager

_POLL_S: Final = 0.02
"""An update ends a wait at once. Other changes of state are noticed at this interval."""

_LOG = logging.getLogger(__name__)

MAX_RESTORES: Final = 5
"""Restores in a row, without a full sync of accepted pushes in between, before giving up."""


@dataclass
class DivergenceGuard:
    """Asks for a reset to the published copy when a push is refused as ``NON_FINITE``.

    The synchronizer checks every push anyway, so healthy steps pay for no check of their own.
    """

    _exchange: Exchange
    _restored_at_step: int = -1
    _accepted_at_restore: int = 0
    _num_restores: int = 0

    def needs_restore(self) -> bool:
        """Whether to reset the model to the published copy at this step boundary.

        Raises:
            DilocoError: ``NON_FINITE`` if restoring has not helped.
        """
        exchange = self._exchange
        name = exchange.learner_id
        # Pushes that were copied before the last restore may still be refused after it.
        if exchange.non_finite_step <= self._restored_at_step:
            return False
        accepted = exchange.counts.pushes["ACCEPTED"]
        if accepted - self._accepted_at_restore >= exchange.layout.num_fragments:
            self._num_restores = 0
        if self._num_restores == MAX_RESTORES:
            raise DilocoError(
                Reason.NON_FINITE,
                f"the parameters of {name} became NaN or infinite again after each of "
                f"{MAX_RESTORES} restores from the published copy; check its data, hardware and "
                "learning rate, and give the Learner the optimizer so that its state is reset too",
            )
        self._num_restores += 1
        self._restored_at_step = exchange.core.local_step
        self._accepted_at_restore = accepted
        _LOG.warning("%s: the parameters are NaN or infinite; restoring the published copy", name)
        return True


@dataclass
class Boundary:
    """Does the work between two inner steps. ``cross`` never waits for the network or a disk."""

    _carrier: AnyCarrier
    _exchange: Exchange
    _data: LeasedData
    _states: StateManager
    _buffers: BufferGuard = field(default_factory=BufferGuard)

    def cross(self, num_tokens: int, progress: LeaseProgress) -> bool:
        """Counts the step, writes pending updates into the model and copies the fragments due next.

        If a snapshot is due, the learner checkpoint is captured after the updates up to its cut and
        before any later update. Until such an update arrives, the capture is postponed while the
        model may hold a round that a restore or a failover has discarded.

        Args:
            num_tokens: tokens of the step.
            progress: the position in the leased data after the step.

        Returns:
            Whether a checkpoint was captured and needs writing.
        """
        updates = self._exchange.count_step(num_tokens)
        is_captured = self._write_around_cut(updates, num_tokens, progress)
        self._copy(self._exchange.prepare_captures())
        return is_captured

    def cross_at_rest(self) -> bool:
        """Like `cross`, but without a step. It copies the fragments that are yet to be pushed."""
        updates = self._exchange.take_updates()
        is_captured = self._write_around_cut(updates, 0, LeaseProgress())
        self._copy(self._exchange.prepare_last_captures())
        return is_captured

    def _write_around_cut(
        self, updates: list[Update], num_tokens: int, progress: LeaseProgress
    ) -> bool:
        snapshots = self._states.snapshots
        # Read this after taking the updates: a snapshot is announced before any update beyond it.
        name = snapshots.due
        beyond = [] if name is None else [x for x in updates if snapshots.is_beyond(x.version)]
        self.write(
            [x for x in updates if not snapshots.is_beyond(x.version)] if beyond else updates
        )
        if self._exchange.is_void(progress):
            self._discard_progress()
        is_captured = False
        if name is not None and self._states.may_capture(is_last_chance=bool(beyond)):
            is_captured = self._states.capture_at(SnapshotCut(name=name, num_tokens=num_tokens))
        if beyond:
            self.write(beyond)
        return is_captured

    def _discard_progress(self) -> None:
        self.write_published()
        self._exchange.on_progress_discarded()

    def write_published(self) -> None:
        """Overwrites the model with the published copy."""
        self._buffers.check()
        self._exchange.on_model_overwritten()
        for fragment, base in self._exchange.bases.items():
            self._carrier.write(self._exchange.layout.fragments[fragment], base, None)

    def write(self, updates: list[Update]) -> None:
        """Writes updates into the model, in order. See `Retention` for the steps that they keep."""
        self._buffers.check()
        for update in updates:
            fragment = self._exchange.layout.fragments[update.fragment]
            since, reference = self._exchange.begin_update(update) or (None, None)
            self._carrier.write(fragment, update.vector, reference)
            self._states.snapshots.applied(update.version)
            self._exchange.on_update_applied(update, since)

    def _copy(self, captures: list[Capture]) -> None:
        for capture in captures:
            self._carrier.capture(self._exchange.layout.fragments[capture.stamp.fragment], capture)
            # This drops the fragment's earlier copy, whose pinned memory the next one reuses.
            self._exchange.offer_copy(capture)

    def catch_up(self, until: Callable[[bool], bool], timeout_s: float) -> bool:
        """Writes updates as they arrive, and returns whether ``until`` became true in time.

        The argument of ``until`` is whether the model has every update that was published when the
        connection opened.
        """
        give_up = time.monotonic() + timeout_s
        while True:
            # Read the flag first, so that the updates that made it true are among those taken.
            is_caught_up = self._exchange.is_caught_up
            self.write(self._exchange.take_updates())
            if (is_done := until(is_caught_up)) or time.monotonic() >= give_up:
                return is_done
            self._exchange.wait_for_updates(_POLL_S)

    def begin(self, saved: ResumePoint | None) -> None:
        """Writes the published parameters before the first step, and resumes a saved state."""
        self._exchange.trace.begin(None if saved is None else saved.trace)
        self.write(self._exchange.take_updates())
        if saved is None:
            return
        is_void = saved.leases is None or self._exchange.is_void(LeaseProgress())
        # With leases, the samples behind the local progress are reassigned to other learners.
        if saved.is_void or (self._data.list_sources() and is_void):
            self._discard_progress()
        if saved.cut is not None:
            # A snapshot has interrupted this boundary before its copies and its report.
            self._copy(self._exchange.prepare_captures())
            self._exchange.report(
                num_tokens=saved.cut.num_tokens,
                loss=None,
                step_s=0.0,
                overhead_s=0.0,
                progress=self._data.progress,
            )
