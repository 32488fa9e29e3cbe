"""Signals a process through a descriptor, which never reaches another one that reuses its pid.

Python has these calls only if it was built with recent kernel headers, and conda's was not.

As a program, this waits for the end of its input and then resumes the process whose pidfd is its
argument. It therefore imports only the standard library.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import suppress
from typing import Final

# The numbers are the same on x86-64 and aarch64.
_SEND_SIGNAL: Final = 424
_OPEN: Final = 434


def open_process(pid: int) -> int:
    """Like ``os.pidfd_open``. Raises ``ProcessLookupError`` if the process is gone."""
    return _syscall(_OPEN, pid, 0)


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
