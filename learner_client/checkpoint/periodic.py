"""A learner's own checkpoint: copied between two steps, written in the background.

At each step, the training thread calls `save_if_due`. If the last write has ended, that copies the
state to the host and passes the copy to the writer's thread. A snapshot or a donation needs the
same memory, so it calls `give_way` and frees the copy; the write then fails quietly, and a later
step repeats it. At a stop, `save` and `close` write the last checkpoint.
"""

import logging
import math
import os
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.storage import locations
from decoupled_diloco.storage.locations import Location
from decoupled_diloco.threads import thread_pool
from learner_client.checkpoint.rank_files import checkpoint_id_of, remove_leftovers
from learner_client.checkpoint.training_state import TrainingState, save_training_state
from learner_client.model.inner_state import ALLOWS_INFINITY, has_nan, is_finite
from learner_client.model.safetensors_io import notes_of

_LOG: Final = logging.getLogger("learner_client")

_PENDING_SUFFIX: Final = ".pending"
_LONG_COPY_S: Final = 1.0
_MAX_SHARE: Final = 0.02
"""Long copies are spaced so that they stall at most this share of the training time."""


@dataclass
class PeriodicWriter:
    """Keeps one learner's newest checkpoint, and replaces it atomically. It never raises.

    Args:
        capture: copies the state. Its arguments are ``path`` and `checkpoint_id`.
        every_s: seconds between two checkpoints.
        warn: receives the cause when checkpoints start to fail, and an empty text once they are
            written again. Any thread may call it.
        stop_timeout_s: seconds that the last checkpoint may take after SIGTERM.
        clock: monotonic seconds.

    Attributes:
        checkpoint_id: identifies the rank files that belong to the file now at ``path``.
    """

    path: Location
    capture: Callable[[Location, str], TrainingState]
    every_s: float
    warn: Callable[[str], None]
    stop_timeout_s: float = math.inf
    clock: Callable[[], float] = time.monotonic

    def __post_init__(self) -> None:
        self._began_at = self.clock()
        self._capture_s = 0.0
        self._is_due = False
        self._pool = thread_pool(1, "checkpoint")
        self._writing: Future[None] | None = None
        self._failure: object = None
        self._has_given_way = False
        self._marker: Location | None = None
        self.checkpoint_id = ""

    def mark_first_as_pending(self) -> None:
        """Leaves a file until the first checkpoint, for `ended_before_first`. It does not wait."""

        def mark(marker: Location) -> None:
            locations.make_parent(marker)
            locations.write(marker, b"")

        if isinstance(self.path, Path):
            self._marker = locations.with_ending(self.path, _PENDING_SUFFIX)
            self._pool.submit(mark, self._marker)  # If this fails, the checkpoint will say why.

    def save_if_due(self) -> None:
        """Saves if a checkpoint is due. A slow write delays the next one, but never training."""
        least_s = self._capture_s / _MAX_SHARE if self._capture_s > _LONG_COPY_S else 0.0
        is_due = self._is_due or self.clock() >= self._began_at + max(self.every_s, least_s)
        if is_due and (self._writing is None or self._writing.done()):
            self.save()

    def save(self) -> None:
        """Waits for the previous write, copies the state on this thread and queues its write."""
        if self._writing is not None:
            wait([self._writing])
        self._began_at = self.clock()
        self._is_due = self._has_given_way = False
        try:
            state = self.capture(self.path, self.checkpoint_id)
            self._writing = self._pool.submit(self._write, state)
        except Exception as error:  # A failed checkpoint must not stop training.
            self._on_failure(error)
        self._capture_s = self.clock() - self._began_at

    def give_way(self) -> None:
        """Marks the write in flight as abandoned, so that it is repeated soon without a warning."""
        if self._writing is not None and not self._writing.done():
            self._has_given_way = True
            self.make_due()

    def make_due(self) -> None:
        """Lets the next `save_if_due` save, however recent the last checkpoint is."""
        self._is_due = True

    def close(self) -> None:
        """Waits for the pending write."""
        self._pool.shutdown()

    def _write(self, state: TrainingState) -> None:
        try:
            # A killed process leaves an unfinished file, which may use the space that this needs.
            remove_leftovers(self.path, keep=self.checkpoint_id, rank=0)
            write_checkpoint(self.path, state)
            self.checkpoint_id = checkpoint_id_of(state)
            remove_leftovers(self.path, keep=self.checkpoint_id)
            if self._marker is not None:
                locations.remove([self._marker])
        except Exception as error:
            if not self._has_given_way:
                self._on_failure(error)
        else:
            if self._failure is not None:
                _LOG.info("checkpoints are written again")
                self.warn("")
            self._failure = None
            self._check_duration(self.clock() - self._began_at)

    def _check_duration(self, seconds: float) -> None:
        if seconds > self.stop_timeout_s:
            self.warn(
                f"a checkpoint took {seconds:.0f} s, and the stop timeout is "
                f"{self.stop_timeout_s:g} s, so a stop would lose the last one; set "
                f"DILOCO_STOP_TIMEOUT_S to {math.ceil(2 * seconds)} or more"
            )
            self.stop_timeout_s = math.inf

    def _on_failure(self, error: Exception) -> None:
        cause = error.reason if isinstance(error, DilocoError) else type(error)
        if cause != self._failure:
            self.warn(f"no checkpoint was written: {error}")
        self._failure = cause


def ended_before_first(path: Location) -> bool:
    """Whether a missing checkpoint was never written, and so has not vanished with its folder.

    Object storage outlives every restart, and needs no marker.
    """
    return not isinstance(path, Path) or os.path.isfile(f"{path}{_PENDING_SUFFIX}")


def write_checkpoint(path: Location, state: TrainingState) -> None:
    """Creates the folder and writes a state, unless it could not be restored.

    Raises:
        DilocoError: ``NON_FINITE``, or as ``save_training_state``.
    """
    allows_infinity = ALLOWS_INFINITY in notes_of(state.inner)
    for key in state.inner:
        if has_nan(state.inner[key]) if allows_infinity else not is_finite(state.inner[key]):
            raise DilocoError(Reason.NON_FINITE, f"{key} is not finite; the last checkpoint stays")
    locations.make_parent(path)
    save_training_state(path, state)
