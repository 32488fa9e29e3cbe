"""A learner's own checkpoint: copied between two steps, written in the background."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from decoupled_diloco.errors import DilocoError
from decoupled_diloco.storage.files import storage_errors
from learner_client.checkpoint.training_state import (
    TrainingState,
    load_training_state,
    save_training_state,
)

logger = logging.getLogger(__name__)


class Checkpoints:
    """Keeps one learner's newest checkpoint, and replaces it atomically.

    Args:
        path: the file.
        every_s: seconds between two checkpoints.
        clock: monotonic seconds.
    """

    def __init__(
        self, path: Path, *, every_s: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._path = path
        self._every_s = every_s
        self._clock = clock
        self._due_at = clock() + every_s
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
        self._writing: Future[None] | None = None
        self._failure = ""

    def load(self) -> TrainingState | None:
        """Returns the checkpoint. If it is missing or unusable, logs why and returns None."""
        if not self._path.exists():
            logger.info("there is no checkpoint %s yet", self._path)
            return None
        try:
            return load_training_state(self._path)
        except DilocoError as error:
            logger.warning("the checkpoint is not used: %s", error)
            return None

    def save_if_due(self, capture: Callable[[], TrainingState]) -> None:
        """Copies the state on the training thread if a checkpoint is due, and queues the write.

        A slow write delays the next checkpoint. A failed write is logged once per cause, and
        training continues.
        """
        if self._clock() < self._due_at or (self._writing and not self._writing.done()):
            return
        self._due_at = self._clock() + self._every_s
        self._log_outcome()
        self._writing = self._pool.submit(self._write, capture())

    def close(self, capture: Callable[[], TrainingState] | None = None) -> None:
        """Waits for the pending write. With ``capture``, it first queues a final checkpoint."""
        if capture is not None:
            self._writing = self._pool.submit(self._write, capture())
        self._pool.shutdown()
        self._log_outcome()

    def _write(self, state: TrainingState) -> None:
        with storage_errors(self._path, "writing"):
            self._path.parent.mkdir(parents=True, exist_ok=True)
        save_training_state(self._path, state)

    def _log_outcome(self) -> None:
        """Logs when checkpoint writes start or stop failing."""
        error = self._writing.exception() if self._writing is not None else None
        failure = "" if error is None else str(error)
        if failure and failure != self._failure:
            logger.warning("no checkpoint was written: %s", failure)
        elif self._failure and not failure:
            logger.info("checkpoints are written again")
        self._failure = failure
