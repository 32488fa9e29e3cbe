"""Chooses the checkpoint that a starting learner resumes from, and restores it."""

from __future__ import annotations

import contextlib
import logging
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage.snapshots import SnapshotName, part_name
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint import locations, resume
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.process_state import ProcessState
from learner_client.checkpoint.rank_files import index_of
from learner_client.checkpoint.saved_state import SavedState, saved_state_from
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.training_state import load_training_state, model_mismatch, read_label
from learner_client.core.origin import Origin

_LOG: Final = logging.getLogger("learner_client")
_SUFFIX: Final = ".safetensors"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFacts:
    """The facts about a run that decide which checkpoints belong to it.

    Attributes:
        origin: None if the synchronizer is older than 0.3.0, and in local mode.
        fingerprint: of the layout; empty for a new run, and None in local mode.
        snapshots_url: the synchronizer's snapshots, if they are in object storage.
    """

    origin: Origin | None = None
    fingerprint: str | None = None
    snapshots_url: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restored:
    """A checkpoint that is now in the model and optimizer.

    Attributes:
        source: its main file.
        saved: the learner's own state in it.
        token: identifies its rank files.
        is_exact: True at the first start after the restore of a snapshot.
        lender: if not empty, the other learner that wrote it. Only its optimizer state counts.
    """

    source: Location
    saved: SavedState
    token: str
    is_exact: bool
    lender: str


class Restorer:
    """Tries a learner's checkpoints in order. Its methods block on the storage.

    Args:
        learner_id: the learner's id.
        state: receives the checkpoint.
        checkpoints: the folder of the learner's own checkpoint.
        resume_from: the setting of that name.

    Attributes:
        failures: why each checkpoint that was found could not be used.
    """

    def __init__(
        self,
        learner_id: str,
        state: ProcessState,
        checkpoints: Location | None,
        resume_from: Location | None,
    ) -> None:
        self._learner_id = learner_id
        self._state = state
        self._checkpoints = checkpoints
        self._resume_from = resume_from
        self._given = None if resume_from is None else resume.checkpoint_at(resume_from, learner_id)
        self._run = RunFacts()
        self._origin = Origin()
        self._is_folder_taken = self._may_retry = self._has_marked_part = False
        self.failures: list[DilocoError] = []

    def own_path(self, run_uid: str) -> Location | None:
        """Returns the own checkpoint's file. It is in a subfolder if another run came first."""
        if self._checkpoints is None:
            return None
        return self._in_subfolder(run_uid if self._is_folder_taken else "")

    def locate(self, run: RunFacts, *, may_retry: bool) -> None:
        """Finds out whether another run uses the folder. Call it before the other methods.

        With ``may_retry``, this and `restore` raise ``UNAVAILABLE`` if the storage cannot be
        reached, and both can be called again.
        """
        self._may_retry, self.failures = may_retry, []
        self._run, self._origin = run, run.origin or Origin()
        if self._checkpoints is None or run.origin is None:
            return
        uid, plain = run.origin.run_uid, self._in_subfolder("")
        with self._noting_failure():
            has_moved = bool(uid) and locations.exists(self._in_subfolder(uid))
            self._is_folder_taken = has_moved or read_label(plain).origin.is_foreign_to(run.origin)
        if self._is_folder_taken:
            _LOG.info(
                "%s: another run uses %s, so this one uses a subfolder", self._learner_id, plain
            )

    def restore(self, snapshots: SnapshotDirectory | None) -> Restored | None:
        """Restores the first usable checkpoint, unless the script has loaded a later state.

        The order is ``resume_from``, a snapshot that has just been restored, the own checkpoint,
        a snapshot that was restored earlier, and another learner's checkpoint in the same folder.

        Raises:
            DilocoError: ``resume_from`` cannot be reached. The user asked for it, so joining waits.
        """
        origin, restored, part = self._origin, None, None
        if self._given is not None and resume.is_unused(self._given, origin.restored_term):
            restored = self._try(self._given, is_exact=True)
            if restored is None and self.failures[-1].reason is Reason.UNAVAILABLE:
                raise self.failures.pop()
        elif isinstance(self._given, Url):
            _LOG.info("%s: %s is missing or has been used", self._learner_id, self._given)
        if snapshots is not None and origin.restored_snapshot:
            with self._noting_failure():
                term = origin.restored_term
                part = snapshots.part(
                    SnapshotName.parse(origin.restored_snapshot), self._learner_id
                )
                if resume.is_unused(part, term):
                    self._has_marked_part = resume.mark_used(part, term)
                if self._has_marked_part:
                    restored, part = restored or self._try(part, is_exact=True), None
        own = self.own_path(origin.run_uid)
        if self._is_folder_taken and not origin.run_uid:
            own = None  # This run is new, and has no subfolder yet.
        for source in (own, part):
            if restored is None and source is not None:
                restored = self._try(source, is_exact=False)
        if restored is None and own is not None and origin.run_uid:
            with self._noting_failure():
                restored = self._borrow(own)
        return restored

    def on_joined(self, restored: Restored) -> None:
        """Keeps a later start from using ``resume_from`` again."""
        if restored.source != self._given:
            return
        if isinstance(self._resume_from, Path) and self._resume_from == self._given:
            locations.remove([self._resume_from])
        else:
            resume.mark_used(restored.source, self._origin.restored_term)

    def _borrow(self, own: Location) -> Restored | None:
        """Restores the newest checkpoint of another learner, for a fleet whose ids have changed."""
        if self._state.has_trained():
            return None
        folders = {locations.parent_of(self._in_subfolder(x)) for x in ("", self._origin.run_uid)}
        files = (x for folder in folders for x in locations.files_in(folder) if x != own)
        labels = {x: read_label(x) for x in files if x.name.endswith(_SUFFIX)}
        steps = {x: step for x, (origin, step) in labels.items() if origin == self._origin and step}
        if not steps:
            return None
        newest = max(steps, key=steps.__getitem__)
        lender = urllib.parse.unquote(newest.name.removesuffix(_SUFFIX))
        return self._try(newest, is_exact=False, lender=lender)

    def _in_subfolder(self, run_uid: str) -> Location:
        assert self._checkpoints is not None, "checkpoints are on"
        name = part_name(f"run-{run_uid}").removesuffix(_SUFFIX)
        folder = self._checkpoints / name if run_uid else self._checkpoints
        return folder / part_name(self._learner_id)

    def _try(self, source: Location, *, is_exact: bool, lender: str = "") -> Restored | None:
        try:
            return self._restore_from(source, is_exact=is_exact, lender=lender)
        except Exception as error:  # A bad checkpoint would otherwise end every restart.
            self._note(error)
            return None

    def _restore_from(self, source: Location, *, is_exact: bool, lender: str) -> Restored | None:
        if not is_exact and not locations.exists(source):
            _LOG.info("%s: there is no checkpoint %s", self._learner_id, source)
            return None
        main = load_training_state(source)
        saved = saved_state_from(main.learner)
        self._check(source, saved, is_exact=is_exact)
        if not is_exact:
            if self._state.has_trained(as_long_as=main):
                return None
            # The fleet has moved on, and others have taken over the snapshot's data leases.
            saved = replace(saved, cut=None, leases=None)
        self._state.restore(main, source, is_own=not lender)
        token = index_of(main)["token"]
        return Restored(source=source, saved=saved, token=token, is_exact=is_exact, lender=lender)

    def _check(self, source: Location, saved: SavedState, *, is_exact: bool) -> None:
        run = self._run
        is_foreign = run.origin is not None and saved.origin.is_foreign_to(run.origin)
        if is_foreign or (run.fingerprint == "" and not is_exact):
            raise DilocoError(Reason.RUN_MISMATCH, f"{source} belongs to another run")
        if not is_exact and saved.cut is None and saved.origin.is_discarded_by(self._origin):
            name = self._origin.restored_snapshot
            raise DilocoError(
                Reason.RUN_MISMATCH, f"{source} was saved before snapshot {name} was restored"
            )
        if run.fingerprint and run.fingerprint != saved.fingerprint:
            raise model_mismatch(f"{source} has another layout than the run")

    @contextlib.contextmanager
    def _noting_failure(self) -> Iterator[None]:
        """Survives a failure of the storage, which must not keep a fleet from restarting."""
        try:
            yield
        except DilocoError as error:
            self._note(error)

    def _note(self, error: Exception) -> None:
        # A copy without the traceback, whose frames hold the checkpoint's tensors.
        if isinstance(error, DilocoError):
            failure = DilocoError(error.reason, error.message)
        else:
            failure = DilocoError(Reason.CHECKPOINT_FAILED, repr(error))
        if self._may_retry and failure.reason is Reason.UNAVAILABLE:
            raise failure
        _LOG.warning("%s: the checkpoint is not used: %s", self._learner_id, failure)
        self.failures.append(failure)
