"""Finds the files that a learner may resume from, and reads them. It does not rank them.

A learner resumes exactly from its file in a snapshot only once per restore, because after a later
restart it must follow the fleet instead. Such a file is kept, and marked as used. A single file
that ``resume_from`` names is deleted after use.
"""

import contextlib
import logging
import urllib.parse
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

from decoupled_diloco import presence
from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage import locations
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.storage.run_identity import uid_at
from decoupled_diloco.storage.snapshots import USED_SUFFIX, SnapshotName, line_of, part_name
from decoupled_diloco.values.urls import Url
from learner_client.checkpoint.compat import USED_IN_ANY_TERM
from learner_client.checkpoint.saved_state import ResumePoint, saved_state_from
from learner_client.checkpoint.snapshots import SnapshotDirectory
from learner_client.checkpoint.training_state import (
    TrainingState,
    load_training_state,
    model_mismatch,
    read_label,
)
from learner_client.core.origin import Origin
from learner_client.core.sources import EXACT, StateSource

_LOG: Final = logging.getLogger("learner_client")
_SUFFIX: Final = ".safetensors"


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFacts:
    """The facts about a run that decide which checkpoints belong to it.

    Attributes:
        origin: None if the synchronizer does not state one, and in local mode.
        fingerprint: of the layout; empty for a new run, and None in local mode.
        snapshots_url: the synchronizer's snapshots, if they are in object storage.
        ancestor_uids: the runs that this one is a branch of.
    """

    origin: Origin | None = None
    fingerprint: str | None = None
    snapshots_url: str = ""
    ancestor_uids: tuple[str, ...] = ()


class Found(NamedTuple):
    """A checkpoint's main file, its contents, and the resume point in those contents."""

    path: Location
    main: TrainingState
    saved: ResumePoint

    @property
    def writer(self) -> str:
        """The id of the learner that wrote it."""
        return urllib.parse.unquote(self.path.name.removesuffix(_SUFFIX))


class Finder:
    """Knows where one learner's files are. Its methods block on the storage.

    Args:
        checkpoints: the folder of the learner's own checkpoint.

    Attributes:
        failures: why each checkpoint that was found could not be used.
    """

    def __init__(
        self, learner_id: str, checkpoints: Location | None, resume_from: Location | None
    ) -> None:
        self._learner_id = learner_id
        self._checkpoints = checkpoints
        self._resume_from = resume_from
        self._run = RunFacts()
        self._origin = Origin()
        self._is_folder_taken = self._may_retry = False
        self._snapshot_folder: Location | None = None
        self._marked: set[tuple[str, int]] = set()
        self.failures: list[DilocoError] = []

    def own_path(self, run_uid: str) -> Location | None:
        """Returns this learner's checkpoint path, in a subfolder if another run came first."""
        if self._checkpoints is None:
            return None
        return self._in_subfolder(run_uid if self._is_folder_taken else "")

    def locate(self, run: RunFacts, *, may_retry: bool) -> None:
        """Finds out whether another run uses the folder. Call it before the other methods.

        With ``may_retry``, all methods raise ``UNAVAILABLE`` if the storage cannot be reached, and
        the search can be repeated.
        """
        self._may_retry = may_retry
        self.failures = []
        self._run = run
        self._origin = run.origin or Origin()
        if self._checkpoints is None or run.origin is None:
            return
        uid = run.origin.run_uid
        plain = self._in_subfolder("")
        with self.noting_failure():
            has_moved = bool(uid) and locations.exists(self._in_subfolder(uid))
            first = run.origin if has_moved else read_label(plain).origin
            is_foreign = first.is_foreign_to(run.origin)
            # A branch also avoids the path that its parent has yet to write.
            is_other_line = line_of(first.restored_term) != line_of(run.origin.restored_term)
            is_originals = is_other_line and (bool(run.ancestor_uids) or locations.exists(plain))
            self._is_folder_taken = has_moved or is_foreign or is_originals
        if self._is_folder_taken:
            _LOG.info(
                "%s: %s is left to another run, and this one uses a subfolder",
                self._learner_id,
                plain,
            )

    def candidates(self, snapshots: SnapshotDirectory | None) -> dict[StateSource, Location]:
        """Returns the files that may exist. For ``OTHER``, `read` searches beside the path."""
        found = self._in_snapshot(snapshots)
        origin = self._origin
        if (given := self._given()) is not None and self._is_unused(given):
            found[StateSource.GIVEN] = given
        elif isinstance(given, Url):
            _LOG.info("%s: %s is missing or has been used", self._learner_id, given)
        own = self.own_path(origin.run_uid)
        if own is not None and origin.run_uid:
            found |= {StateSource.OWN: own, StateSource.OTHER: own}
        elif own is not None and not self._is_folder_taken:  # A new run has no subfolder yet.
            found[StateSource.OWN] = own
        return found

    def read(self, source: StateSource, path: Location) -> Found | None:
        """Reads a candidate, or returns None if there is no such file.

        Raises:
            DilocoError: it is damaged, or belongs to another run, history or layout.
        """
        run = self._run
        is_exact = source in EXACT
        if source is StateSource.OTHER:
            if (newest := self._newest_beside(path)) is None:
                return None
            path = newest
        if not is_exact and not locations.exists(path):
            _LOG.info("%s: there is no checkpoint %s", self._learner_id, path)
            return None
        main = load_training_state(path)
        saved = saved_state_from(main.learner)
        # A checkpoint in a final snapshot has no cut.
        is_of_snapshot = saved.cut is not None or path.parent == self._snapshot_folder
        if is_of_snapshot and saved.origin.run_uid in run.ancestor_uids:
            # A branch has data leases of its own.
            saved = replace(saved, origin=self._origin, cut=None, leases=None)
        is_foreign = run.origin is not None and saved.origin.is_foreign_to(run.origin)
        if is_foreign or (run.fingerprint == "" and not is_exact):
            raise DilocoError(Reason.RUN_MISMATCH, f"{path} belongs to another run")
        if not is_exact and saved.cut is None and saved.origin.is_discarded_by(self._origin):
            name = self._origin.restored_snapshot
            raise DilocoError(
                Reason.RUN_MISMATCH, f"{path} was saved before snapshot {name} was restored"
            )
        if run.fingerprint and run.fingerprint != saved.fingerprint:
            raise model_mismatch(f"{path} has another layout than the run")
        # Only an exact resume keeps the snapshot's leases. Later, other learners hold them.
        return Found(path, main, saved if is_exact else replace(saved, cut=None, leases=None))

    def read_restored(self, origin: Origin, snapshots: SnapshotDirectory | None) -> Found | None:
        """Reads the file in the snapshot that the run went back to while this learner trained."""
        self.locate(replace(self._run, origin=origin, fingerprint=None), may_retry=False)
        for path in self._in_snapshot(snapshots).values():
            with self.noting_failure():
                return self.read(StateSource.EARLIER_SNAPSHOT, path)
        return None

    def use_up(self, given: Location) -> None:
        """Keeps a later start from using ``resume_from`` again."""
        if isinstance(given, Path) and given == self._resume_from:
            locations.remove([given])
        else:
            self._mark_used(given)

    @contextlib.contextmanager
    def noting_failure(self, *, is_required: bool = False) -> Iterator[None]:
        """Records a bad checkpoint or storage in `failures`, so that the start can go on.

        It raises ``UNAVAILABLE`` instead if the search may be retried, or if ``is_required``. The
        caller then retries until the join times out.
        """
        try:
            yield
        except Exception as error:
            # A copy without the traceback, whose frames hold the checkpoint's tensors.
            if isinstance(error, DilocoError):
                failure = DilocoError(error.reason, error.message)
            else:
                failure = DilocoError(Reason.CHECKPOINT_FAILED, repr(error))
            if (self._may_retry or is_required) and failure.reason is Reason.UNAVAILABLE:
                raise failure from None
            _LOG.warning("%s: the checkpoint is not used: %s", self._learner_id, failure)
            self.failures.append(failure)

    def _in_snapshot(self, snapshots: SnapshotDirectory | None) -> dict[StateSource, Location]:
        """Returns the learner's file in the snapshot that was restored last, and marks it."""
        if snapshots is None or not (name := self._origin.restored_snapshot):
            return {}
        part = snapshots.part(SnapshotName.parse(name), self._learner_id)
        restore = name, self._origin.restored_term
        folder = self._snapshot_folder = part.parent
        with self.noting_failure():
            # The script of a branch may name its parent's folder, which must get no marker.
            is_parents = self._is_inherited(part) and uid_at(folder) != self._origin.run_uid
            if not is_parents and self._is_unused(part) and self._mark_used(part):
                self._marked.add(restore)
        source = StateSource.SNAPSHOT if restore in self._marked else StateSource.EARLIER_SNAPSHOT
        return {source: part}

    def _given(self) -> Location | None:
        """Returns the file that ``resume_from`` names, directly or by its snapshot."""
        if (given := self._resume_from) is None:
            return None
        is_folder = (
            presence.is_dir(given) if isinstance(given, Path) else not given.name.endswith(_SUFFIX)
        )
        return given / part_name(self._learner_id) if is_folder else given

    def _newest_beside(self, own: Location) -> Location | None:
        """Returns the newest checkpoint of another learner, for a fleet whose ids have changed."""
        folders = {self._in_subfolder(x).parent for x in ("", self._origin.run_uid)}
        files = (x for folder in folders for x in locations.files_in(folder) if x != own)
        labels = {x: read_label(x) for x in files if x.name.endswith(_SUFFIX)}
        steps = {x: step for x, (origin, step) in labels.items() if origin == self._origin and step}
        if steps or self._snapshot_folder is None or not self._run.ancestor_uids:
            return max(steps, key=steps.__getitem__, default=None)
        inherited = (x for x in locations.files_in(self._snapshot_folder) if self._is_inherited(x))
        return next(inherited, None)

    def _is_inherited(self, path: Location) -> bool:
        """Whether a file is the checkpoint of a learner of the run that this one branched from."""
        if not (self._run.ancestor_uids and path.name.endswith(_SUFFIX)):
            return False
        return read_label(path).origin.run_uid in self._run.ancestor_uids

    def _in_subfolder(self, run_uid: str) -> Location:
        assert self._checkpoints is not None, "checkpoints are on"
        line = line_of(self._origin.restored_term)
        name = part_name(f"run-{run_uid}" + (f"-{line}" if line else "")).removesuffix(_SUFFIX)
        folder = self._checkpoints / name if run_uid else self._checkpoints
        return folder / part_name(self._learner_id)

    def _is_unused(self, path: Location) -> bool:
        marker = locations.with_ending(path, USED_SUFFIX)
        if not locations.exists(path):
            return False
        marks = (USED_IN_ANY_TERM, b"%d\n" % self._origin.restored_term)
        return not (locations.exists(marker) and locations.read_start(marker, 32) in marks)

    def _mark_used(self, path: Location) -> bool:
        marker = locations.with_ending(path, USED_SUFFIX)
        try:
            locations.write(marker, b"%d\n" % self._origin.restored_term)
        except DilocoError as error:
            _LOG.warning("a later start may resume from %s again: %s", path, error.message)
            return False
        return True
