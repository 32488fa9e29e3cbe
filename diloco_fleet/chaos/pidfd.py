"""Signals and freezes a process through a descriptor, which no reuse of its pid can redirect.

Python has these calls only if it was built with recent kernel headers, and conda's was not.

As a program, this waits for the end of its input and then resumes the process whose pidfd is its
argument. It therefore imports only the standard library.
"""

import ctypes
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

# The numbers are the same on x86-64 and aarch64.
_SEND_SIGNAL: Final = 424
_OPEN: Final = 434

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
        self._guard = subprocess.Popen(
            [sys.executable, "-IS", __file__, str(process)],
            stdin=subprocess.PIPE,
            pass_fds=[process],
            start_new_session=True,
        )
        self._process = os.dup(process)
        try:
            send_signal(self._process, signal.SIGSTOP)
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
            send_signal(self._process, signal.SIGCONT)
        self._dismiss()

    def _dismiss(self) -> None:
        # The guard also sends SIGCONT. Wait for it, so that it cannot undo a later freeze.
        self._guard.communicate(timeout=_END_S)
        os.close(self._process)


def open_process(pid: int) -> int:
    """Like ``os.pidfd_open``. Raises ``ProcessLookupError`` if the process is gone."""
    return _syscall(_OPEN, pid, 0)


@contextmanager
def opened(pid: int, is_meant: Callable[[], bool]) -> Iterator[int]:
    """Yields a pidfd. Signals sent through it never reach a process that reused the pid.

    Raises:
        ProcessLookupError: the process is gone, or ``is_meant`` finds another one under its pid.
    """
    process = open_process(pid)
    try:
        # The pid cannot go to another process while the descriptor is open and it is alive.
        if not is_meant():
            raise ProcessLookupError(pid)
        yield process
    finally:
        os.close(process)


def send_signal(process: int, number: int) -> None:
    """Like ``signal.pidfd_send_signal``. Raises ``ProcessLookupError`` or ``PermissionError``."""
    _syscall(_SEND_SIGNAL, process, number, 0, 0)


def _syscall(*arguments: int) -> int:
    result: int = ctypes.CDLL(None, use_errno=True).syscall(*map(ctypes.c_long, arguments))
    if result < 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    return result


if __name__ == "__main__":
    sys.stdin.read()
    with suppress(ProcessLookupError):
        send_signal(int(sys.argv[1]), signal.SIGCONT)
