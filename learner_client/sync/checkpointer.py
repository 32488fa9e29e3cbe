"""Keeps a learner's training state across restarts, with no help from the script."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from decoupled_diloco.errors import Reason, UsageError
from decoupled_diloco.storage import objects
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.periodic import Checkpoints
from learner_client.checkpoint.process_state import ProcessState
from learner_client.checkpoint.restorer import Restored, Restorer, RunFacts
from learner_client.checkpoint.saved_state import SavedState
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.training_state import TrainingState
from learner_client.state.exchange import Exchange
from learner_client.sync.inner_work import InnerWork

_LOG: Final = logging.getLogger("learner_client")

_OUTAGE_S: Final = 60.0
"""A start waits this long for unreachable storage, since it would replace the checkpoint there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Storage:
    """Where a learner keeps its state. ``Learner`` describes the fields."""

    checkpoints: Location | None
    checkpoint_every_s: float
    resume_from: Location | None
    has_snapshots: bool
    join_timeout_s: float | None

    def __post_init__(self) -> None:
        for location in (self.checkpoints, self.resume_from):
            if isinstance(location, Url):
                objects.require_backend(location)


class Checkpointer:
    """Restores a checkpoint before the join, writes new ones, and reports a start without state.

    Args:
        learner_id: the learner's id.
        exchange: shared with the background thread.
        inner: recovers from peers.
        state: the live state, or None if the learner does not know the optimizer.
        storage: where the state is kept.
        saved_state: returns the learner's own state.

    Attributes:
        saved: the learner's own state to resume from, loaded by the script or from a checkpoint.
        is_active: whether there is a state and a place for it.
    """

    def __init__(
        self,
        learner_id: str,
        *,
        exchange: Exchange,
        inner: InnerWork,
        state: ProcessState | None,
        storage: Storage,
        saved_state: Callable[[], SavedState],
    ) -> None:
        self._learner_id = learner_id
        self._exchange = exchange
        self._inner = inner
        self._state = state
        self._storage = storage
        self._saved_state = saved_state
        folder = None if inner.mode == "params" else storage.checkpoints
        self._restorer: Restorer | None = None
        if state is not None and (folder or storage.resume_from or storage.has_snapshots):
            self._restorer = Restorer(learner_id, state, folder, storage.resume_from)
        self.is_active = self._restorer is not None
        self.saved: SavedState | None = None
        self._restored: Restored | None = None
        self._checkpoints: Checkpoints | None = None
        self._reported: set[str] = set()
        self._last_step: int | None = None
        self._is_void = False

    def restore(self, run: RunFacts, *, waited_s: float = math.inf) -> None:
        """Restores a checkpoint of this run, if there is one. It blocks, and precedes the join.

        Args:
            run: describes the run.
            waited_s: seconds since the first attempt.

        Raises:
            DilocoError: ``UNAVAILABLE`` if the caller should try again, or an error of
                ``resume_from``.
        """
        if self._restorer is None:
            return
        snapshots = self._exchange.snapshots
        if snapshots.directory is None and run.snapshots_url:
            try:
                snapshots.directory = SnapshotDirectory(Url(run.snapshots_url))
            except UsageError as error:
                self._exchange.warn(Reason.SNAPSHOT_FAILED, error.message)
        patience_s = min(_OUTAGE_S, (self._storage.join_timeout_s or math.inf) / 2)
        self._restorer.locate(run, may_retry=waited_s < patience_s)
        if self._inner.is_restored:
            return
        with self._exchange.join_progress.tracking():
            self._restored = restored = self._restorer.restore(snapshots.directory)
        if restored is None:
            return
        self._exchange.fresh_at = restored.saved.fresh_at
        self._inner.on_checkpoint(
            restored.saved, is_exact=restored.is_exact, is_own=not restored.lender
        )
        if restored.lender:
            self._exchange.trace.borrowed(restored.lender, restored.saved.trace)
            restored.saved.published.clear()
        else:
            self.resume(restored.saved)

    def resume(self, saved: SavedState) -> None:
        """Sets `saved`. An island has no use for the published copies of a single process."""
        self.saved = saved
        if self._exchange.is_divided:
            saved.drop_copies()

    # -- on the training thread ------------------------------------------------------------

    def begin(self, journal: Journal, *, is_finished: bool) -> None:
        """Completes the restore after the join, and reports the source of the optimizer state."""
        exchange, restored = self._exchange, self._restored
        assert exchange.grant is not None, "joined"
        origin, source = exchange.grant.origin, self._source()
        if self._state is not None:
            self._state.finish_restore()
            self._report_problems(Reason.FRESH_STATE)
        if source == "fresh":
            exchange.fresh_at = exchange.core.global_step
            if not is_finished:
                self._warn_if_state_is_lost()
        if self.saved is not None and origin.run_uid and self.saved.origin.is_foreign_to(origin):
            exchange.warn(
                Reason.RUN_MISMATCH,
                "the state that the script loaded was saved in another run; unless that is "
                "intended, give each run its own checkpoint folder",
            )
        if self._restorer is None:
            return
        journal.write("recovered", source=source)
        self._record_restore(self._restorer, journal)
        if (path := self._restorer.own_path(origin.run_uid)) is not None:
            self._checkpoints = Checkpoints(
                path,
                self._capture,
                every_s=self._storage.checkpoint_every_s,
                warn=lambda cause: exchange.warn(Reason.CHECKPOINT_FAILED, cause),
            )
            self._checkpoints.token = "" if restored is None else restored.token

    def capture_for_snapshot(self) -> TrainingState:
        """Copies the state for the snapshot whose cut the step boundary has reached."""
        directory, cut = self._exchange.snapshots.directory, self._saved_state().cut
        assert directory is not None, "the learner takes part in snapshots"
        assert cut is not None, "called by the boundary"
        return self._capture(directory.part(cut.name, self._learner_id), "")

    def after_step(self) -> None:
        """Copies the state if a checkpoint is due. It never waits for the storage."""
        self._last_step = self._exchange.core.counters.totals.num_steps
        if self._state is not None and (warning := self._state.objects.rates.after_step()):
            self._exchange.warn(Reason.FRESH_STATE, warning)
        if self._checkpoints is not None:
            self._checkpoints.save_if_due()

    def skip_last_checkpoint(self) -> None:
        """Makes `save_at_stop` do nothing, because an error may have damaged the state."""
        self._last_step = None

    def save_at_stop(self, have_weights_changed: Callable[[], bool]) -> None:
        """Starts to write a last checkpoint, if this process has trained and still owns its id.

        Args:
            have_weights_changed: whether the script has changed the weights since its last step,
                for example to save averaged ones. A restart must not push that change.
        """
        last_step, self._last_step = self._last_step, None
        if self._checkpoints is None or self._exchange.failure is not None:
            return
        assert self._state is not None, "checkpoints need it"
        if last_step is not None and self._state.can_capture:
            # Ctrl-C may have interrupted a step boundary, and left a fragment half written.
            is_interrupted = last_step != self._exchange.core.counters.totals.num_steps
            self._is_void = is_interrupted or have_weights_changed()
            self._checkpoints.save()

    def close(self) -> None:
        """Waits until the last checkpoint is written."""
        if self._checkpoints is not None:
            self._checkpoints.close()

    def _record_restore(self, restorer: Restorer, journal: Journal) -> None:
        if (restored := self._restored) is not None:
            restorer.on_joined(restored)
            whose = "another learner's" if restored.lender else "its"
            _LOG.info(
                "%s: resuming from %s checkpoint %s", self._learner_id, whose, restored.source
            )
        if restored is not None and restored.is_exact:
            journal.write("resumed", part=str(restored.source))
        elif failures := restorer.failures:
            journal.write("not_resumed", reason=str(failures[0].reason), detail=failures[0].message)

    def _capture(self, target: Location, keep: str) -> TrainingState:
        layout = self._exchange.layout
        assert self._state is not None, "checkpoints need it"
        assert layout is not None, "joined"
        own = replace(self._saved_state(), is_void=self._is_void)
        state = self._state.capture([spec.name for spec in layout.tensors], target, keep)
        self._report_problems(Reason.CHECKPOINT_FAILED)
        return replace(state, learner=own.to_dict(copy=False))

    def _source(self) -> str:
        if self._inner.has_peer_state:
            return "peer"
        if self._restored is not None:
            return "snapshot" if self._restored.is_exact else "checkpoint"
        has_trained = self._state is not None and self._state.has_trained()
        return "script" if self._inner.is_restored or has_trained else "fresh"

    def _warn_if_state_is_lost(self) -> None:
        core, state = self._exchange.core, self._state
        # A learner that is merely slow to start with the others has lost nothing.
        is_mid_run = core.global_step >= (1 if core.local_step else len(core.versions))
        if not is_mid_run or (state is not None and state.is_stateless):
            return
        if state is None:
            if self._storage.checkpoints is None:
                return  # The script may keep the state by itself, and no launcher expects more.
            why = "pass the optimizer to the learner, or call assume_restored if you restore it"
        elif self._inner.mode == "params":
            why = "set DILOCO_RECOVER=peer and DILOCO_CHECKPOINTS to keep it"
        elif self._restorer is not None and self._restorer.failures:
            why = f"no peer gave its state, and {self._restorer.failures[0].message}"
        elif self._storage.checkpoints is None:
            why = (
                "no peer gave its state; set DILOCO_CHECKPOINTS to a folder that outlives restarts"
            )
        else:
            why = (
                f"no peer gave its state, and {self._storage.checkpoints} has no checkpoint of "
                "this learner; check that the folder outlives restarts"
            )
        self._exchange.warn(
            Reason.FRESH_STATE,
            f"starting at global step {core.global_step} with fresh optimizer state; {why}",
        )

    def _report_problems(self, reason: Reason) -> None:
        assert self._state is not None, "it has the objects"
        for problem in sorted(self._state.objects.problems - self._reported):
            self._reported.add(problem)
            self._exchange.warn(reason, problem)
