"""Saves and restores a learner's training state, with no help from the script.

The `Registry` copies and loads the state, the `Finder` locates files, and `best_source` chooses
among the *offers* of files, a peer and the script. The manager decides when each of them acts.

A start:

1. `before_join` notes on the training thread whether the optimizer has state already.
2. In the background, `restore` reads the best file, and a `Recoverer` may then fetch a peer's
   state. Both load it through an errand, which the waiting training thread runs.
3. `begin` restores the script's other objects, and reports where the state came from.

Each step then calls `before_step` and `after_step`, and a stop `save_at_stop` and `close`.

The state is copied for a periodic checkpoint, for a snapshot, and for a *donation* to a peer that
is starting. Host memory must hold only one such copy. A checkpoint is therefore abandoned for
either of the other two, a donation waits for a snapshot, and a snapshot omits a learner that is
donating.

An operator may restore the run from a snapshot while this learner trains. Its optimizer state then
comes from *discarded* rounds, and is neither checkpointed nor donated until `before_step` has tried
to load the snapshot's state. The run's `Origin` names the snapshot that it last went back to.
"""

import logging
import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Final

from torch import Tensor

from decoupled_diloco.errors import Reason, UsageError, conflict, invalid
from decoupled_diloco.layout import Fragment
from decoupled_diloco.storage import objects
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.storage.snapshots import SnapshotName
from decoupled_diloco.telemetry.journal import Journal
from decoupled_diloco.threads import thread_pool
from decoupled_diloco.values.urls import Url
from decoupled_diloco.values.versions import Version
from learner_client.checkpoint.finder import Finder, Found, RunFacts
from learner_client.checkpoint.memory import memory_shortage
from learner_client.checkpoint.periodic import PeriodicWriter, ended_before_first
from learner_client.checkpoint.rank_files import checkpoint_id_of
from learner_client.checkpoint.registry import Extent, Registry, num_steps_in
from learner_client.checkpoint.saved_state import ResumePoint, SnapshotCut
from learner_client.checkpoint.snapshots import (
    DonatingError,
    SnapshotDirectory,
    SnapshotExchange,
    is_discarded,
)
from learner_client.checkpoint.training_state import TrainingState
from learner_client.config.settings import RECOVER_MODES
from learner_client.core.origin import Origin
from learner_client.core.sources import EXACT, Choice, Offer, StateSource, best_source
from learner_client.data.leased_data import LeasedData
from learner_client.model.buffer_pool import BufferGuard
from learner_client.model.handles import Published
from learner_client.options import LearnerOptions
from learner_client.state.exchange import Exchange
from learner_client.sync.donor import Donor
from learner_client.sync.link import LearnerLink
from learner_client.sync.recovery import Recoverer
from learner_client.sync.watcher import Watcher

_LOG: Final = logging.getLogger("learner_client")

_OUTAGE_S: Final = 60.0
"""How long a start waits for unreachable storage, whose checkpoint it would later overwrite."""


class StateManager:
    """Saves and restores a learner's state. Both of the learner's threads call it.

    Args:
        registry: the live state, of all ranks in an island. None if the optimizer is unknown.
        training_state: replaces the state that goes into snapshots.

    Attributes:
        saved: the point to resume from, loaded by the script or from a checkpoint.
        source: where the inner state came from, and why; None until the learner has joined.
        has_trainer: whether any state in the optimizer was loaded by a trainer, such as Lightning.
            That resumes from its newest checkpoint, even if the run has gone back to a snapshot.
        donor: sends the state to peers.

    Raises:
        UsageError: an option is invalid, or needs a state that the learner lacks.
    """

    def __init__(
        self,
        exchange: Exchange,
        registry: Registry | None,
        options: LearnerOptions,
        data: LeasedData,
        training_state: Callable[[], TrainingState] | None,
    ) -> None:
        client = options.client
        can_save = registry is not None and registry.can_save
        usual = client.recover if registry else "params"
        self._recover = usual if options.recover is None else options.recover
        directory = options.snapshots
        if directory is None and (training_state or can_save):
            directory = client.snapshots
        _check_options(options, self._recover, registry)
        if (directory and not (training_state or can_save)) or (training_state and not directory):
            raise conflict(
                "give snapshots together with the optimizer, inner_state or training_state"
            )
        self._learner_id = learner_id = exchange.learner_id
        self._exchange = exchange
        self._warn = exchange.connection.warn
        self._options = options
        self._registry = registry
        self._data = data
        self._buffers = BufferGuard()
        self._cut: SnapshotCut | None = None
        self._training_state = training_state
        if not isinstance(directory, SnapshotDirectory):
            directory = SnapshotDirectory(directory) if directory else None
        self.snapshots = SnapshotExchange(learner_id)
        self.snapshots.directory = directory
        folder = None if self._recover == "params" else client.checkpoints
        self._finder: Finder | None = None
        if can_save and (folder or client.resume_from or (directory and not training_state)):
            self._finder = Finder(learner_id, folder, client.resume_from)
        self.saved: ResumePoint | None = None
        self.source: Choice | None = None
        # The global step at which the optimizer that built this state was new, here or in a donor.
        self._fresh_at = 0
        # The state that the optimizer holds; None unless a file was loaded or a state declared.
        self._loaded_offer: Offer | None = None
        self._loaded_path: Location | None = None
        self._loaded_versions: Mapping[int, Version] = {}
        self._num_inner_bytes = 0
        self._checkpoint_id = ""
        self._origin_of_state = Origin()
        self._snapshot_read: tuple[Origin, Future[Found | None]] | None = None
        self._writer: PeriodicWriter | None = None
        self.donor = Donor(registry)
        self._recoverer: Recoverer | None = None
        self._reported_problems: set[str] = set()
        # None while no last checkpoint may be written: before the first step, or after an error.
        self._last_complete_step: int | None = None
        self._is_progress_void = False
        self.has_trainer = False
        self._script_offer: Offer | None = None  # The state that the optimizer had before the join.
        self._is_memory_checked = False

    @property
    def has_files(self) -> bool:
        """Whether the state can be saved, and has a location to be written to or read from."""
        return self._finder is not None

    def resume_point(self) -> ResumePoint:
        """Returns the learner's own state. During a snapshot, this is its state at the cut.

        A snapshot counts a push as unmerged if it was accepted after its fragment's last applied
        update. Either that push went to a round after the cut, or the cut has a newer update of the
        fragment, which resets the counters anyway.
        """
        self._buffers.check()
        grant = self._exchange.grant  # Raises before the join.
        core = self._exchange.core
        cut = self._cut
        has_leases = cut is not None and grant.settings.data_mode == "leases"
        return ResumePoint(
            fingerprint=self._exchange.layout.fingerprint,
            local_step=core.local_step,
            counters=core.counters if cut is None else core.counters.without_acceptances(),
            versions=core.versions,
            copies={p: x for p, x in self._exchange.bases.items() if isinstance(x, Tensor)},
            cut=cut,
            leases=self._data.saved(grant.incarnation) if has_leases else None,
            trace=self._exchange.trace.saved(),
            origin=grant.origin,
            fresh_at=self._fresh_at,
        )

    # -- before the join -------------------------------------------------------------------

    def declare_restored(self, saved: ResumePoint | None = None) -> None:
        """Records that the script restores the optimizer, and perhaps the point to resume from."""
        self._loaded_offer = Offer(StateSource.DECLARED)
        if saved is not None:
            self._resume(saved)

    def before_join(self) -> None:
        """Notes whether the optimizer has state, for the background thread's choice of a source."""
        if self._registry is not None and (num_steps := self._registry.num_steps) is not None:
            self._script_offer = Offer(StateSource.SCRIPT, num_steps)

    def restore(self, run: RunFacts, *, waited_s: float = math.inf) -> None:
        """Loads the best checkpoint file that belongs to this run, if there is one. It blocks.

        ``waited_s`` counts from the first attempt.

        Raises:
            DilocoError: ``UNAVAILABLE`` if the caller should try again, or an error of
                ``resume_from``.
        """
        if self.has_trainer and run.origin and run.origin.restored_snapshot:
            self._demote_trainer_state()
        if (finder := self._finder) is None:
            return
        snapshots = self.snapshots
        if snapshots.directory is None and run.snapshots_url:
            try:
                snapshots.directory = SnapshotDirectory(Url(run.snapshots_url))
            except UsageError as error:
                self._warn(Reason.SNAPSHOT_FAILED, error.message)
        patience_s = min(_OUTAGE_S, (self._options.join_timeout_s or math.inf) / 2)
        finder.locate(run, may_retry=waited_s < patience_s)
        paths = finder.candidates(snapshots.directory) if self._loaded_offer is None else {}
        # An unread file is assumed to be ideal, so files are read best first until one is loaded.
        while self._loaded_offer is None:
            source = self._choose_source(*map(Offer, paths)).source
            if source not in paths:  # No remaining file beats what the optimizer holds.
                break
            with (
                self._exchange.connection.join_progress.tracking(),
                finder.noting_failure(is_required=source is StateSource.GIVEN),  # ``resume_from``
            ):
                self._load_if_best(source, finder.read(source, paths.pop(source)))
        is_from_script = self._choose_source().source in (StateSource.DECLARED, StateSource.SCRIPT)
        has_published_copies = self.saved and self.saved.copies
        if is_from_script and not has_published_copies and run.origin and run.fingerprint:
            self._read_published(finder, run.origin)

    def _demote_trainer_state(self) -> None:
        """Ranks a trainer's state below other sources, because it may be from discarded rounds."""
        if self._registry is None or self._loaded_offer not in (None, Offer(StateSource.DECLARED)):
            return
        # Lightning loads a declared state only after the join, so its steps cannot be counted yet,
        # and count as infinite.
        if offer := Offer(StateSource.SCRIPT) if self._loaded_offer else self._script_offer:
            self._script_offer = replace(offer, may_be_discarded=True)
            self._loaded_offer = None

    def saved_copy(self, fragment: Fragment) -> Published | None:
        """Returns a fragment's published copy from the file that `restore` read. It blocks."""
        return self._required_registry.saved_copies.assemble(fragment) if self.has_files else None

    def _read_published(self, finder: Finder, origin: Origin) -> None:
        """Reads only the run's published weights from this learner's checkpoint.

        A script that restores its own state lacks them, and the join would have to download them.
        """
        if (path := finder.own_path(origin.run_uid)) is None:
            return
        # Weights older than the script's state are of no use: the updates that bring them up to
        # date would overwrite its unmerged training.
        least_step = 0 if self.saved is None else _newest_step(self.saved.versions)
        try:
            with self._exchange.connection.join_progress.tracking():
                found = finder.read(StateSource.OWN, path)
                if found is not None and _newest_step(found.saved.versions) >= least_step:
                    self._load(found, "published")
        except Exception as error:  # The script's state does not depend on this file.
            _LOG.warning(
                "%s: the published weights must be downloaded: %s", self._learner_id, error
            )

    def _load_if_best(self, source: StateSource, found: Found | None) -> None:
        """Loads a file if its contents confirm that it is the best source.

        From another learner's file, it loads the optimizer state, but no counters or data position.
        """
        if found is None:
            return
        saved = found.saved
        num_global_steps = _newest_step(saved.versions) - saved.fresh_at
        offer = Offer(source, num_steps=num_steps_in(found.main), num_global_steps=num_global_steps)
        if self._choose_source(offer).source is not source:
            return
        extent: Final = "optimizer" if source is StateSource.OTHER else "all"
        self._load(found, extent)
        self._loaded_offer = offer
        self._loaded_path = found.path
        self._loaded_versions = saved.versions
        self._num_inner_bytes = sum(x.nbytes for x in found.main.inner.values())
        self._checkpoint_id = checkpoint_id_of(found.main)
        if source is StateSource.OTHER:
            self._fresh_at = saved.fresh_at
            self._exchange.trace.borrowed(found.writer, saved.trace)  # For a replay of the run.
        else:
            self._resume(saved)

    def _load(self, found: Found, extent: Extent) -> None:
        """Has the training thread load a file. Any thread may have found and read it."""
        load = partial(self._required_registry.restore, found.main, found.path, extent)
        self._exchange.connection.errands.call(load)

    def _resume(self, saved: ResumePoint) -> None:
        self.saved = saved
        self._fresh_at = saved.fresh_at
        if self._exchange.is_divided:  # An island's ranks get their copies through `saved_copy`.
            saved.copies.clear()

    def _choose_source(
        self, *offers: Offer, published: Mapping[int, Version] | None = None
    ) -> Choice:
        """Returns the best among ``offers`` and the state that the optimizer holds now.

        ``published`` has the run's current versions, which show how old a loaded file is.
        """
        if self._loaded_offer is not None:
            age_syncs = math.inf
            if published:
                age_rounds = _newest_step(published) - _newest_step(self._loaded_versions)
                age_syncs = max(age_rounds, 0) / len(published)
            offers += (replace(self._loaded_offer, age_syncs=age_syncs),)
        elif self._script_offer is not None:
            offers += (self._script_offer,)
        return best_source(offers, self._recover)

    # -- in the event loop -----------------------------------------------------------------

    def create_recoverer(self, link: LearnerLink, watcher: Watcher) -> Recoverer | None:
        """Holds back training for a recovery, if a peer's state may be the best."""
        # An offer without details is ideal. If even that loses, no peer is asked.
        if self._choose_source(Offer(StateSource.PEER)).source is StateSource.PEER:
            self._recoverer = Recoverer(
                link,
                self._required_registry,
                watcher,
                lambda offer: self._choose_source(offer, published=watcher.versions),
                self._num_inner_bytes,
            )
            link.exchange.connection.hold_training_until(self._recoverer.may_train)
        return self._recoverer

    # -- on the training thread ------------------------------------------------------------

    def begin(self, journal: Journal, *, is_finished: bool) -> None:
        """Completes the restore after the join, and reports the source of the optimizer state."""
        exchange = self._exchange
        saved = self.saved
        self._origin_of_state = origin = exchange.grant.origin
        self.source = choice = (self._recoverer and self._recoverer.choice) or self._choose_source()
        if self._recoverer is not None and self._recoverer.fresh_at is not None:
            self._fresh_at = self._recoverer.fresh_at
        if self._registry is not None:
            _LOG.info("%s: the optimizer state comes from %s", self._learner_id, choice)
            self._finish_restore()
        if choice.source is StateSource.FRESH:
            self._fresh_at = exchange.core.global_step
            if not is_finished:
                self._warn_if_state_is_lost()
        if saved is not None and origin.run_uid and saved.origin.is_foreign_to(origin):
            self._warn(
                Reason.RUN_MISMATCH,
                "the state that the script loaded was saved in another run; unless that is "
                "intended, give each run its own checkpoint folder",
            )
        if self._finder is None:
            return
        journal.write("recovered", source=choice.source.kind, reason=str(choice))
        self._record_file(self._finder, journal)
        self._warn_of_damage(self._finder)
        if (path := self._finder.own_path(origin.run_uid)) is not None:
            stop_timeout_s = 0.0 if self._options.is_local else self._options.client.stop_timeout_s
            self._writer = PeriodicWriter(
                path,
                self._capture,
                every_s=self._options.client.checkpoint_every_s,
                warn=partial(self._warn, Reason.CHECKPOINT_FAILED),
                stop_timeout_s=stop_timeout_s or math.inf,
            )
            self._writer.checkpoint_id = self._checkpoint_id
            if self._loaded_path != path and not is_finished:
                self._writer.mark_first_as_pending()

    def before_step(self) -> None:
        """Loads the snapshot's state if the run has been restored from one.

        A thread reads this learner's file in the snapshot while training goes on, and a later call
        loads it. A script that restores the optimizer by itself keeps its state.
        """
        if not self._is_state_discarded:
            return
        finder = self._finder
        origin = self._exchange.grant.origin
        is_left_to_script = (
            self._loaded_offer == Offer(StateSource.DECLARED) and not self.has_trainer
        )
        if finder is not None and not is_left_to_script:
            if self._snapshot_read is None:
                pool = thread_pool(1, "checkpoint")
                reading = pool.submit(finder.read_restored, origin, self.snapshots.directory)
                self._snapshot_read = origin, reading
                pool.shutdown(wait=False)
            read_for, reading = self._snapshot_read
            if not reading.done():
                return
            found = reading.result()
            self._snapshot_read = None
            if read_for != origin:
                return  # The run was restored again meanwhile. The next step reads that snapshot.
            with finder.noting_failure():
                self._load_from_snapshot(found, origin.restored_snapshot)
            self._warn_of_damage(finder)
        self._origin_of_state = origin
        if self._writer is not None:
            self._writer.make_due()  # The checkpoint on disk is from discarded rounds too.

    def may_capture(self, *, is_last_chance: bool) -> bool:
        """Whether the model's versions may go into a snapshot.

        A new leader confirms only its newest versions, so a learner whose step has outlasted the
        failover might wait forever. The last chance comes when an update after the cut is about to
        be applied. The learner then stays out only if a restore has discarded one of its rounds. A
        round that was lost in a failover is replaced when the checkpoint is loaded.
        """
        versions = self._exchange.core.versions
        if not is_last_chance:
            return self.snapshots.are_confirmed(versions)
        rounds = (SnapshotName(x.term, x.global_step) for x in versions.values())
        return not any(is_discarded(x, self._exchange.grant.origin) for x in rounds)

    def capture_at(self, cut: SnapshotCut) -> bool:
        """Copies the state at a snapshot's cut. Returns whether there is a checkpoint to write."""
        self._cut = cut
        try:
            return self.snapshots.capture(cut.name, partial(self._capture_for_snapshot, cut.name))
        finally:
            self._cut = None

    def _capture_for_snapshot(self, name: SnapshotName) -> TrainingState:
        directory = self.snapshots.directory
        assert directory is not None, "the learner takes part in snapshots"
        if self.donor.holds_copy:
            raise DonatingError
        self._free_checkpoint_copy()
        if self._training_state is not None:
            return self._training_state()
        return self._capture(directory.part(name, self._learner_id), keep="")

    def repair(self) -> None:
        """Resets the parts of the optimizer's state that are not finite."""
        if self._registry is not None:
            self._registry.repair()

    def after_step(self) -> None:
        """Copies the state if a peer waits for it or a checkpoint is due. It never waits."""
        exchange = self._exchange
        self._last_complete_step = exchange.core.counters.totals.num_steps
        if self._registry is not None and (warning := self._registry.check_step()):
            self._warn(Reason.FRESH_STATE, warning)
        if self.snapshots.holds_copy or self._is_state_discarded:
            self.donor.postpone(self.snapshots.progress)
            return
        if self._writer is not None and not self._is_memory_checked:
            self._check_memory()
        self.donor.serve(exchange.core, self._fresh_at, self._free_checkpoint_copy)
        if self._writer is not None and not self.donor.holds_copy:
            self._writer.save_if_due()

    def serve_peer(self) -> None:
        """Copies the state if a peer waits for it, while the learner rests."""
        if not (self.snapshots.holds_copy or self._is_state_discarded):
            self.donor.serve(self._exchange.core, self._fresh_at, self._free_checkpoint_copy)

    def skip_last_checkpoint(self) -> None:
        """Makes `save_at_stop` do nothing, because an error may have damaged the state."""
        self._last_complete_step = None

    def save_at_stop(self, have_weights_changed: Callable[[], bool], *, is_end: bool) -> None:
        """Starts to write a last checkpoint, if this process has trained and still owns its id.

        Args:
            have_weights_changed: whether the script has changed the weights since its last step,
                for example to save averaged ones. A restart must not push that change.
            is_end: whether the run has ended, so that its final snapshot gets the checkpoint too.
        """
        exchange = self._exchange
        last_step = self._last_complete_step
        self._last_complete_step = None
        is_obsolete = exchange.connection.failure or self._is_state_discarded
        if self._writer is None or last_step is None or is_obsolete:
            return
        if self._required_registry.can_capture:  # An island's other ranks may be gone.
            # Host memory holds one copy, so first write a snapshot's copy and drop a donation's.
            self.snapshots.write()
            self.donor.drop_copy()
            # Ctrl-C may have interrupted a step boundary, and left a fragment half written.
            is_interrupted = last_step != exchange.core.counters.totals.num_steps
            self._is_progress_void = is_interrupted or have_weights_changed()
            if is_end:
                self._add_to_final_snapshot()
            self._writer.save()

    def _add_to_final_snapshot(self) -> None:
        """Writes the state into the snapshot that the leader takes once all learners have left.

        If another round follows after all, the leader removes the folder as an incomplete snapshot.
        """
        snapshots = self.snapshots
        grant = self._exchange.grant
        last_step = max(self._exchange.core.global_step, self._exchange.pushed_global_step)
        name = SnapshotName(grant.term, last_step)
        is_wanted = grant.settings.snapshot_every != 0 and self._training_state is None
        if is_wanted and snapshots.directory is not None and snapshots.recorded < last_step:
            self._free_checkpoint_copy()
            part = snapshots.directory.part(name, self._learner_id)
            snapshots.capture(name, partial(self._capture, part, keep=""))
            snapshots.write()

    def close(self) -> None:
        """Waits until the last checkpoint is written."""
        if self._writer is not None:
            self._writer.close()

    @property
    def _required_registry(self) -> Registry:
        assert self._registry is not None, "files and peers need it"
        return self._registry

    @property
    def _is_state_discarded(self) -> bool:
        """Whether the optimizer's state is from rounds that a restore of the run has discarded."""
        grant = self._exchange.last_grant
        return grant is not None and self._origin_of_state.is_discarded_by(grant.origin)

    def _load_from_snapshot(self, found: Found | None, snapshot: str) -> None:
        if found is None:
            _LOG.warning(
                "%s: the run went back to snapshot %s, which has no usable checkpoint of this "
                "learner, so it keeps the optimizer state of the discarded rounds",
                self._learner_id,
                snapshot,
            )
            return
        self._exchange.void_progress()  # The next step resets the weights to the published ones.
        self._load(found, "all but data")
        self._finish_restore()
        self._fresh_at = found.saved.fresh_at
        self.source = Choice(StateSource.SNAPSHOT, "the run went back while it was training")
        _LOG.info("%s: the optimizer state comes from %s", self._learner_id, self.source)

    def _finish_restore(self) -> None:
        self._required_registry.finish_restore()
        self._report_problems(Reason.FRESH_STATE)

    def _free_checkpoint_copy(self) -> None:
        """Frees memory by abandoning any checkpoint in progress. The writer repeats it soon."""
        if self._writer is not None:
            self._writer.give_way()
            self._required_registry.release()

    @property
    def _merged_names(self) -> list[str]:
        return [spec.name for spec in self._exchange.layout.tensors]

    def _check_memory(self) -> None:
        """Warns if host memory is too small for a copy of the state.

        It runs after the first step, which creates the optimizer's state, and before any copy.
        """
        self._is_memory_checked = True
        if shortage := memory_shortage(self._required_registry.copy_needs(self._merged_names)):
            self._warn(Reason.MEMORY_TOO_SMALL, shortage)

    def _capture(self, target: Location, keep: str) -> TrainingState:
        """Copies the state and the resume point to the host, for the file ``target``.

        ``keep`` is the id of the island checkpoint now at ``target``, whose files must survive.
        """
        point = replace(self.resume_point(), is_void=self._is_progress_void)
        state = self._required_registry.capture(
            self._merged_names, target, keep, self._exchange.bases
        )
        self._report_problems(Reason.CHECKPOINT_FAILED)
        return replace(state, learner=state.learner | point.to_dict(copy=False))

    def _record_file(self, finder: Finder, journal: Journal) -> None:
        """Logs which file was loaded, and keeps a later start from using ``resume_from`` again."""
        source = self._loaded_offer and self._loaded_offer.source
        path = self._loaded_path
        if path is not None:
            whose = "another learner's" if source is StateSource.OTHER else "its"
            _LOG.info("%s: resuming from %s checkpoint %s", self._learner_id, whose, path)
        if path is not None and source is StateSource.GIVEN:
            finder.use_up(path)
        if source in EXACT:  # ``resume_from`` or a snapshot, from which it continues exactly.
            journal.write("resumed", part=str(path))
        elif failures := finder.failures:
            journal.write("not_resumed", reason=str(failures[0].reason), detail=failures[0].message)

    def _warn_of_damage(self, finder: Finder) -> None:
        """Warns of unreadable checkpoints even if another source was used: the fault may recur."""
        for failure in finder.failures:
            if failure.reason in (Reason.CORRUPT, Reason.STORAGE_FAILED):
                self._warn(
                    Reason.CHECKPOINT_FAILED, f"a checkpoint could not be used: {failure.message}"
                )

    def _warn_if_state_is_lost(self) -> None:
        """Warns of a fresh optimizer in the middle of a run, with the likeliest remedy."""
        core = self._exchange.core
        registry = self._registry
        folder = self._options.client.checkpoints
        branch_step, _ = self._exchange.grant.branch_point
        # A learner that has never trained and arrives within the first sync has lost nothing.
        first_late_step = 1 if core.local_step > 0 else len(core.versions)
        is_mid_run = core.global_step >= first_late_step
        if not is_mid_run or (registry is not None and registry.is_stateless):
            return
        failures = [*(self._finder.failures if self._finder else ())]
        if self._recoverer is not None and self._recoverer.mismatch is not None:
            failures.append(self._recoverer.mismatch)
        if registry is None or not registry.can_save:
            if folder is None:
                return  # The script may keep the state by itself, and no launcher expects more.
            why = "pass the optimizer to the learner, or call assume_restored if you restore it"
        elif self._recover == "params":
            why = "set DILOCO_RECOVER=peer and DILOCO_CHECKPOINTS to keep it"
        elif failures:
            why = f"no peer gave its state, and {failures[0].message}"
        elif branch_step == core.global_step:
            why = "the branch's snapshot has no checkpoint, so objects in stateful start anew too"
        else:
            why = f"no peer gave its state{self._explain_missing_checkpoint()}"
        self._warn(
            Reason.FRESH_STATE,
            f"starting at global step {core.global_step} with fresh optimizer state; {why}",
        )

    def _explain_missing_checkpoint(self) -> str:
        """Returns the rest of a sentence, with the remedy if there is one."""
        path = self._finder.own_path(self._exchange.grant.origin.run_uid) if self._finder else None
        if path is None:
            return "; set DILOCO_CHECKPOINTS to a folder that outlives restarts"
        if not self._exchange.core.local_step:
            return ", and it is new to the run"
        if ended_before_first(path):
            every_s = self._options.client.checkpoint_every_s
            return (
                ", and it ended before its first checkpoint, which is due after "
                f"{every_s:g} s; if that recurs, lower checkpoint_every_s"
            )
        folder = self._options.client.checkpoints
        return f", and {folder} has no checkpoint of this learner; check that it outlives restarts"

    def _report_problems(self, reason: Reason) -> None:
        """Warns once of each problem in saving or restoring the script's further objects."""
        for problem in sorted(self._required_registry.objects.problems - self._reported_problems):
            self._reported_problems.add(problem)
            self._warn(reason, problem)


def _check_options(options: LearnerOptions, recover: str, registry: Registry | None) -> None:
    can_save = registry is not None and registry.can_save
    for name in () if can_save else ("checkpoints", "resume_from", "stateful"):
        if getattr(options, name):
            raise conflict(
                f"{name} needs an nn.Module and its optimizer; pass the optimizer, or "
                "inner_state=OptimizerState(model, optimizer)"
            )
    if recover not in RECOVER_MODES:
        raise invalid(f"recover is {recover!r}; one of {', '.join(RECOVER_MODES)}")
    if recover != "params" and registry is None:
        raise conflict(
            f"recover={recover!r} needs an inner state; give "
            "inner_state=OptimizerState(model, optimizer)"
        )
    for location in (options.client.checkpoints, options.client.resume_from):
        if isinstance(location, Url):
            objects.require_backend(location)


def _newest_step(versions: Mapping[int, Version]) -> int:
    return max((version.global_step for version in versions.values()), default=0)
