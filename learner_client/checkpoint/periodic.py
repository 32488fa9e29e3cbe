"""A learner's own checkpoint: copied between two steps, written in the background."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason
from learner_client.checkpoint import locations
from learner_client.checkpoint.locations import Location
from learner_client.checkpoint.rank_files import index_of, remove_leftovers
from learner_client.checkpoint.training_state import TrainingState, save_training_state
from learner_client.model.inner_state import is_finite

_LOG: Final = logging.getLogger("learner_client")

_LONG_COPY_S: Final = 1.0
_MAX_SHARE: Final = 0.02
"""Long copies are spaced so that they take at most this share of the training time."""


class PeriodicWriter:
    """Keeps one learner's newest checkpoint, and replaces it atomically. It never raises.

    Args:
        path: the file.
        capture: copies the state. Its arguments are ``path`` and `checkpoint_id`.
        every_s: seconds between two checkpoints.
        warn: receives the cause when checkpoints start to fail. Any thread may call it.
        clock: monotonic seconds.

    Attributes:
        checkpoint_id: identifies the rank files that belong to the file now at ``path``.
    """

    def __init__(
        self,
        path: Location,
        capture: Callable[[Location, str], TrainingState],
        *,
        every_s: float,
        warn: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._path = path
        self._capture = capture
        self._every_s = every_s
        self._warn = warn
        self._clock = clock
        self._due_at = clock() + every_s
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
        self._writing: Future[None] | None = None
        self._failure: object = None
        self._has_given_way = False
        self.checkpoint_id = ""

    def save_if_due(self) -> None:
        """Saves if a checkpoint is due. A slow write delays the next one, but never training."""
        if self._clock() >= self._due_at and (self._writing is None or self._writing.done()):
            self.save()

    def save(self) -> None:
        """Waits for the previous write, copies the state on this thread and queues its write."""
        if self._writing is not None:
            wait([self._writing])
        began, self._has_given_way = self._clock(), False
        try:
            self._writing = self._pool.submit(
                self._write, self._capture(self._path, self.checkpoint_id)
            )
        except Exception as error:  # A failed checkpoint must not stop training.
            self._on_failure(error)
        copy_s = self._clock() - began
        least_s = copy_s / _MAX_SHARE if copy_s > _LONG_COPY_S else 0.0
        self._due_at = began + max(self._every_s, least_s)

    def give_way(self) -> None:
        """Expects the write in flight to fail, since its copy is released, and repeats it soon."""
        if self._writing is not None and not self._writing.done():
            self._has_given_way = True
            self.make_due()

    def make_due(self) -> None:
        """Lets the next `save_if_due` save, however recent the last checkpoint is."""
        self._due_at = self._clock()

    def close(self) -> None:
        """Waits for the pending write."""
        self._pool.shutdown()

    def _write(self, state: TrainingState) -> None:
        try:
            # A killed process leaves an unfinished file, which may take the room for this one.
            remove_leftovers(self._path, keep=self.checkpoint_id, rank=0)
            write_checkpoint(self._path, state)
            self.checkpoint_id = index_of(state)["token"]
            remove_leftovers(self._path, keep=self.checkpoint_id)
        except Exception as error:
            if not self._has_given_way:
                self._on_failure(error)
        else:
            if self._failure is not None:
                _LOG.info("checkpoints are written again")
            self._failure = None

    def _on_failure(self, error: Exception) -> None:
        cause = error.reason if isinstance(error, DilocoError) else type(error)
        if cause != self._failure:
            self._warn(f"no checkpoint was written: {error}")
        self._failure = cause


def write_checkpoint(path: Location, state: TrainingState) -> None:
    """Creates the folder and writes a state, unless it could not be restored.

    Raises:
        DilocoError: ``NON_FINITE``, or as ``save_training_state``.
    """
    for key in state.inner:
        if not is_finite(state.inner[key]):
            raise DilocoError(Reason.NON_FINITE, f"{key} is not finite; the last checkpoint stays")
    locations.make_parent(path)
    save_training_state(path, state)
