"""Describes the end of a process, and on Linux finds and ends its descendants."""

import ctypes
import os
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import psutil

_PR_SET_CHILD_SUBREAPER: Final = 36
_KILL_WAIT_S: Final = 10.0
_POLL_S: Final = 0.05


def describe_exit(exit_code: int) -> str:
    """Describes an exit code or signal."""
    if exit_code >= 0:
        return f"exit code {exit_code}"
    try:
        return f"killed by {signal.Signals(-exit_code).name}"
    except ValueError:
        return f"killed by signal {-exit_code}"


def prctl(option: int, value: int) -> None:
    """Sets an attribute of this process; Linux only."""
    ctypes.CDLL(None, use_errno=True).prctl(option, value, 0, 0, 0)


def adopt_orphans() -> None:
    """Makes this process the parent of each descendant whose own parent ends from now on."""
    prctl(_PR_SET_CHILD_SUBREAPER, 1)


def parent_of(pid: int) -> int | None:
    """Returns the pid of a process's parent; None if the process is gone."""
    with suppress(psutil.Error):
        return int(psutil.Process(pid).ppid())
    return None


def file_bytes(pid: int) -> int:
    """Returns the bytes that a process has read and written so far; 0 if that is unknown."""
    with suppress(psutil.Error, AttributeError):  # Not every system counts them.
        counters = psutil.Process(pid).io_counters()
        return int(counters.read_chars + counters.write_chars)
    return 0


def written_bytes(root: int) -> int:
    """Returns the bytes that a process and its descendants have written so far."""
    total = 0
    for pid in (root, *descendants(root)):
        with suppress(psutil.Error, AttributeError):
            total += psutil.Process(pid).io_counters().write_chars
    return total


def descendants(root: int) -> dict[int, int]:
    """Returns the parent of every descendant of a process, by pid; parents come first."""
    # psutil's own `children` compares start times, so it misses some while the clock is being set.
    children: dict[int | None, list[int]] = {}
    for pid in psutil.pids():
        children.setdefault(parent_of(pid), []).append(pid)
    found: dict[int, int] = {}
    pending = [root]
    while pending:
        parent = pending.pop()
        below = children.pop(parent, [])
        found |= dict.fromkeys(below, parent)
        pending += below
    return found


def reap() -> dict[int, int]:
    """Collects the children that have ended; returns their exit codes by pid."""
    ended = {}
    with suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            ended[child[0]] = os.waitstatus_to_exitcode(child[1])
    return ended


def end_descendants(grace_s: float, wait: Callable[[float], bool | None] = time.sleep) -> None:
    """Sends SIGTERM to adopted orphans and, after the grace, SIGKILL to all, until none is left.

    Args:
        grace_s: seconds until SIGKILL.
        wait: waits for at most the given seconds; returns True to end the grace.
    """
    deadline = time.monotonic() + grace_s
    terminated: set[int] = set()
    while left := descendants(os.getpid()):
        is_late = time.monotonic() >= deadline
        for pid, parent in left.items():
            if is_late or (parent == os.getpid() and pid not in terminated):
                terminated.add(pid)
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL if is_late else signal.SIGTERM)
        if time.monotonic() >= deadline + _KILL_WAIT_S:
            return  # another user's process, or one that is stuck in the kernel
        if wait(_POLL_S):
            deadline = min(deadline, time.monotonic())
        reap()
