"""Runs file operations on a thread of their own, so that storage that hangs stops no caller."""

import atexit
import logging
import os
import sys
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from decoupled_diloco.threads import Thread

logger = logging.getLogger(__name__)

Job = Callable[[], object]

_MAX_WAIT_S: Final = 0.25
_MAX_SHARE: Final = 0.01
_BURST_S: Final = 1.0
"""Callers wait for `_MAX_SHARE` of the time at most, and may save up this much of it."""
_IDLE_S: Final = 1.0
_CLOSE_S: Final = 1.0

_spools: weakref.WeakSet[Spool] = weakref.WeakSet()


class Spool:
    """Runs jobs in order, and drops those for which its queue has no room. Thread-safe.

    A caller waits briefly for its job. On healthy storage, a line is therefore in its file before
    the process goes on, and perhaps crashes. Slow storage gets only a small share of the callers'
    time, and storage that hangs gets none. The thread exists only while there are jobs.

    Args:
        name: describes the storage, for log lines.
        max_jobs: length of the queue.
    """

    def __init__(self, name: str, max_jobs: int = 10_000) -> None:
        self._name = name
        self._max_jobs = max_jobs
        self._pid = os.getpid()
        self._changed = threading.Condition()
        self._jobs: deque[tuple[float, Job]] = deque()
        self._thread: threading.Thread | None = None
        self._idle_s = _IDLE_S
        self._credit_s = _BURST_S
        self._credited_at = time.monotonic()
        self._num_dropped = 0
        _spools.add(self)

    @property
    def is_busy(self) -> bool:
        """Whether a job is waiting or running."""
        return self._has_threads and bool(self._jobs)

    @property
    def _has_threads(self) -> bool:
        """False in a forked child, such as a loader's worker, and while the interpreter ends."""
        return os.getpid() == self._pid and not sys.is_finalizing()

    def submit(self, job: Job) -> None:
        """Queues a job, which must handle its own errors, and waits briefly for it."""
        if self.is_busy and len(self._jobs) >= self._max_jobs:
            self._num_dropped += 1
            if self._num_dropped == 1:
                logger.error("%s takes no writes; dropping them and continuing", self._name)
            return
        began = self._put(job)
        earned_s = _MAX_SHARE * (began - self._credited_at)
        credit_s = min(self._credit_s + earned_s, _BURST_S)
        self.wait(min(credit_s, _MAX_WAIT_S))
        self._credited_at = time.monotonic()
        self._credit_s = max(credit_s - (self._credited_at - began), 0.0)

    def wait(self, max_age_s: float) -> None:
        """Waits until all jobs are done, or the oldest was submitted ``max_age_s`` seconds ago."""
        if self.is_busy:
            with self._changed:
                if self._jobs:
                    left_s = self._jobs[0][0] + max_age_s - time.monotonic()
                    self._changed.wait_for(lambda: not self._jobs, left_s)

    def close(self, last: Job = lambda: None, timeout_s: float = _CLOSE_S) -> None:
        """Queues a job that is never dropped, and waits up to ``timeout_s`` for all jobs."""
        self._idle_s = 0.0
        self._put(last)
        if (thread := self._thread) is not None and self._has_threads:
            thread.join(timeout_s)

    def _put(self, job: Job) -> float:
        """Queues a job, or runs it where no thread can. Returns the time."""
        now = time.monotonic()
        if self._has_threads:
            # Python starts no thread in an exit handler.
            with self._changed, suppress(RuntimeError):
                if self._thread is None:
                    thread = Thread(target=self._work, name="spool", daemon=True)
                    thread.start()
                    self._thread = thread
                self._jobs.append((now, job))
                self._changed.notify_all()
                return now
        job()
        return now

    def _work(self) -> None:
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._jobs, self._idle_s):
                    self._thread = None
                    return
            try:
                self._jobs[0][1]()
            except Exception:  # The later jobs must still run.
                logger.exception("an operation on %s has failed", self._name)
            if self._num_dropped and len(self._jobs) == 1:
                num_dropped = self._num_dropped
                self._num_dropped = 0
                logger.warning("%s has caught up; %d writes were lost", self._name, num_dropped)
            with self._changed:
                self._jobs.popleft()
                self._changed.notify_all()


def write_all(descriptor: int, data: bytes) -> None:
    """A job that writes to a pipe, a terminal or a file, and drops what that refuses."""
    with suppress(OSError):
        while data:
            data = data[os.write(descriptor, data) :]


@atexit.register
def _finish_all() -> None:
    for spool in list(_spools):
        spool.wait(_CLOSE_S)
