"""Freezes a process, and makes sure that it resumes even if the injector is killed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress
from typing import Final

from diloco_fleet.chaos import pidfd

_END_S: Final = 10.0


class Frozen:
    """Stops a process with SIGSTOP. The process need not be our child.

    A guard process in its own session waits on a pipe, and sends SIGCONT if we are killed. Both use
    a pidfd, so a reused pid is never signalled.

    Args:
        process: pidfd of the process. It is duplicated.

    Raises:
        OSError: the process is gone or belongs to another user, or the guard cannot start.
    """

    def __init__(self, process: int) -> None:
        self._process = os.dup(process)
        try:
            self._guard = subprocess.Popen(
                [sys.executable, "-IS", pidfd.__file__, str(self._process)],
                stdin=subprocess.PIPE,
                pass_fds=[self._process],
                start_new_session=True,
            )
        except OSError:
            os.close(self._process)
            raise
        try:
            pidfd.send_signal(self._process, signal.SIGSTOP)
        except OSError:
            self._dismiss()
            raise

    def thaw(self) -> None:
        """Resumes the process. Call it once; a process that has exited is not an error.

        Raises:
            OSError: the signal could not be sent. The call may be retried.
            TimeoutExpired: the guard did not exit. The call may be retried.
        """
        with suppress(ProcessLookupError):
            pidfd.send_signal(self._process, signal.SIGCONT)
        self._dismiss()

    def _dismiss(self) -> None:
        # The guard also sends SIGCONT. Wait for it, so that it cannot undo a later freeze.
        self._guard.communicate(timeout=_END_S)
        os.close(self._process)
