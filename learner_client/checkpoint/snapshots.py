"""Captures a learner's checkpoints for fleet snapshots and writes them in the background.

The training thread copies the state to the host at a step boundary. The background thread writes
the copy. Only then do the learner's clocks report the snapshot's cut, which the synchronizer is
waiting for. Until then they report progress, which extends its wait.
"""

import contextlib
import logging
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.fault_points import FaultPoint, reach
from decoupled_diloco.files import fsync_path, storage_errors
from decoupled_diloco.storage import locations, objects
from decoupled_diloco.storage.snapshots import (
    DONATING,
    USED_SUFFIX,
    SnapshotName,
    names_among,
    part_name,
)
from decoupled_diloco.v1 import types_pb2
from decoupled_diloco.values.urls import Url, path_or_url
from decoupled_diloco.values.versions import Version
from learner_client.checkpoint.outline import json_from
from learner_client.checkpoint.rank_files import remove_leftovers
from learner_client.checkpoint.training_state import TrainingState, read_label, save_training_state
from learner_client.core.origin import Origin
from learner_client.core.progress import ProgressMeter
from learner_client.core.snapshots import SnapshotMarks

_LOG: Final = logging.getLogger("learner_client")


class DonatingError(Exception):
    """The state cannot be copied for a snapshot, because host memory holds a copy for a peer."""


class SnapshotDirectory:
    """Stores learner checkpoints of fleet snapshots as ``PATH/SNAPSHOT/LEARNER.safetensors``.

    Args:
        path: the directory, which is created on the first write, or a URL such as
            ``s3://bucket/run``.
        keep: how many of a learner's newest checkpoints to keep. Use None if the synchronizer
            shares the directory (``STORE/snapshots``) and prunes it. Files of other learners and
            other runs are never removed. Checkpoints that a restore has discarded go first.

    Raises:
        UsageError: CONFIG_INVALID for a malformed URL, or if the package for its scheme is missing.
    """

    def __init__(self, path: Path | Url | str, *, keep: int | None = None) -> None:
        assert keep is None or keep >= 1, "at least the newest part is kept"
        self._path = path_or_url(path)
        self._keep = keep
        if isinstance(self._path, Url):
            objects.require_backend(self._path)

    def part(self, name: SnapshotName, learner_id: str) -> Path | Url:
        """Returns the path or URL of one learner's checkpoint in a snapshot."""
        return self._path / str(name) / part_name(learner_id)

    def write(self, name: SnapshotName, learner_id: str, state: TrainingState) -> None:
        """Writes a learner checkpoint atomically and durably.

        Raises:
            DilocoError: ``DISK_FULL`` or ``STORAGE_FAILED``, or an error of object storage.
                ``RUN_MISMATCH`` if another run has a checkpoint in that place.
        """
        path = self.part(name, learner_id)
        run_uid = json_from(state.learner["origin"])["run_uid"] if "origin" in state.learner else ""
        if read_label(path).origin.run_uid not in ("", run_uid):
            raise DilocoError(
                Reason.RUN_MISMATCH, f"{path} belongs to another run; give each run its own folder"
            )
        locations.make_parent(path)
        reach(FaultPoint.MID_SNAPSHOT)
        save_training_state(path, state)
        if isinstance(self._path, Path):
            with storage_errors(self._path, "writing"):
                fsync_path(self._path)
                fsync_path(self._path.parent)
        if self._keep is not None:
            self._prune(name, learner_id, run_uid, self._keep)

    def _prune(self, newest: SnapshotName, learner_id: str, run_uid: str, keep: int) -> None:
        names = names_among(locations.folders_in(self._path))
        parts = {name: self.part(name, learner_id) for name in names if name <= newest}
        origins = {name: read_label(x).origin for name, x in parts.items() if locations.exists(x)}
        ours = [name for name, origin in origins.items() if origin.run_uid == run_uid]
        # A private folder has no markers of discarded snapshots, but each checkpoint names the
        # restore that preceded it.
        valid: list[SnapshotName] = []
        for name in reversed(ours):
            if not any(is_discarded(name, origins[later]) for later in valid):
                valid.append(name)
        ours.sort(key=lambda name: name in valid)
        for part in (parts[name] for name in ours[:-keep]):
            remove_leftovers(part, keep="")
            locations.remove([locations.with_ending(part, USED_SUFFIX), part])
            if isinstance(part, Path):
                with contextlib.suppress(OSError):  # Other learners still have files there.
                    part.parent.rmdir()


def is_discarded(name: SnapshotName, run: Origin) -> bool:
    """Whether a run's last restore has discarded a snapshot, or the round of the same name."""
    if not run.restored_snapshot:
        return False
    return name > SnapshotName.parse(run.restored_snapshot) and name.term < run.restored_term


class SnapshotExchange:
    """Snapshot markers and the captured checkpoint, shared by both of a learner's threads.

    The lock is held only for a few assignments at a time.

    Attributes:
        directory: where checkpoints are written; set before the join. None takes no part.
    """

    def __init__(self, learner_id: str) -> None:
        self._learner_id = learner_id
        self._lock = threading.Lock()
        self._writing = threading.Lock()
        self._marks = SnapshotMarks()
        self.directory: SnapshotDirectory | None = None
        self._captured: tuple[SnapshotName, TrainingState] | None = None
        self._missing: list[tuple[SnapshotName, str]] = []
        self._meter = ProgressMeter()

    @property
    def due(self) -> SnapshotName | None:
        """The snapshot to capture now, if any."""
        with self._lock:
            if self.directory is None or not self._marks.due:
                return None
            return SnapshotName(self._marks.term, self._marks.due)

    @property
    def recorded(self) -> int:
        """The cut that this learner's clocks report as written."""
        return self._marks.recorded

    @property
    def progress(self) -> int:
        """A number that changes while a checkpoint is copied or written, and is 0 afterwards."""
        return self._meter.count

    @property
    def holds_copy(self) -> bool:
        """Whether a captured checkpoint is waiting, or being written."""
        return self._captured is not None or self._writing.locked()

    def joined(self, term: int, cut: int) -> None:
        """Handles a successful join."""
        with self._lock:
            self._marks.joined(term, cut)

    def observe(self, clock: types_pb2.Clock) -> None:
        """Reads the marker in a synchronizer's clock. Call it before using the message itself."""
        if clock.snapshot:
            with self._lock:
                self._marks.observe(clock.term, clock.snapshot)

    def on_notice(self, term: int, cut: int, *, over: bool) -> None:
        """Handles a notice that a snapshot has started or ended."""
        with self._lock:
            if over:
                self._marks.over(cut)
            else:
                self._marks.observe(term, cut)

    def confirm(self, versions: Mapping[int, Version]) -> None:
        """Records versions, by fragment, that the leader has sent or found up to date."""
        with self._lock:
            self._marks.confirm(versions)

    def are_confirmed(self, versions: Mapping[int, Version]) -> bool:
        """Whether a model with these versions is known to hold no discarded round."""
        with self._lock:
            return self._marks.are_confirmed(versions)

    def is_beyond(self, version: Version) -> bool:
        """Whether an update is later than the cut that is due."""
        with self._lock:
            return self._marks.is_beyond(version)

    def applied(self, version: Version) -> None:
        """Records that an update was written into the model."""
        with self._lock:
            if self.directory is not None and self._marks.is_beyond(version):
                name = SnapshotName(self._marks.term, self._marks.due)
                self._missing.append((name, "an update above the cut was applied first"))
            self._marks.applied(version)

    def capture(self, name: SnapshotName, copy: Callable[[], TrainingState]) -> bool:
        """Calls ``copy``, and replaces any unwritten checkpoint. Returns False if that fails.

        The snapshot is then given up, and the leader is told why.
        """
        self._meter.advance()
        try:
            with self._meter.tracking():
                captured = name, copy()
        except Exception as error:  # A failed snapshot must not stop training.
            reason = DONATING
            if not isinstance(error, DonatingError):
                _LOG.exception("%s: could not capture snapshot %s", self._learner_id, name)
                reason = f"its state could not be copied: {error}"
            with self._lock:
                self._marks.captured()
                self._missing.append((name, reason))
            return False
        with self._lock:
            self._marks.captured()
            self._captured = captured
        return True

    def take_missing(self) -> list[tuple[SnapshotName, str]]:
        """Removes and returns the snapshots that this learner will miss, each with the reason."""
        with self._lock:
            missing = self._missing
            self._missing = []
            return missing

    def write(self) -> None:
        """Writes the captured checkpoint, if any. A failure is logged and reported, not raised.

        The synchronizer omits a learner that reports a failure or never reports the cut as written.
        """
        with self._writing:
            with self._lock:
                captured = self._captured
                self._captured = None
            if captured is not None:
                self._write(*captured)

    def _write(self, name: SnapshotName, state: TrainingState) -> None:
        assert self.directory is not None, "captured with a directory only"
        learner_id = self._learner_id
        try:
            with self._meter.tracking():
                self.directory.write(name, learner_id, state)
        except Exception as error:  # For example, a later snapshot has released this copy.
            _LOG.error(
                "%s: could not write its checkpoint for snapshot %s: %s", learner_id, name, error
            )
            with self._lock:
                self._missing.append((name, str(error)))
            return
        finally:
            self._meter.count = 0
        with self._lock:
            self._marks.written(name.term, name.global_step)
        _LOG.info("%s: wrote its checkpoint for snapshot %s", learner_id, name)
