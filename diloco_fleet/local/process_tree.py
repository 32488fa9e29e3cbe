"""Runs a command that may start processes of its own, and leaves none of them behind.

``python -m diloco_fleet.local.process_tree PARENT_PID PIPE PROGRAM ARGUMENT...`` starts the
program, writes its pid to the descriptor PIPE, and ends as the program did once all of its
descendants are gone. A process group would not do: torchrun starts each worker in a session of its
own. This process is a Linux subreaper instead, so orphaned descendants become its children.

SIGTERM is forwarded to the program. ``KILL_TREE`` and the death of the parent kill the whole tree.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from diloco_fleet.local.launch import die_with_parent, prctl

KILL_TREE: Final = signal.SIGHUP
"""Asks the reaper to kill the program and all of its descendants."""

_PR_SET_CHILD_SUBREAPER: Final = 36
_SIGNALS: Final = frozenset({signal.SIGCHLD, signal.SIGTERM, KILL_TREE})
_ORPHAN_GRACE_S: Final = 10.0
_POLL_S: Final = 0.05
_EXIT_NOT_STARTED: Final = 127


def reaper_command(command: Iterable[str], pipe: int) -> list[str]:
    """Returns the command that runs ``command`` under a reaper, which writes its pid to a pipe."""
    # -P: files in the command's working directory must not shadow the reaper's imports.
    return [sys.executable, "-Pm", __name__, str(os.getpid()), str(pipe), *command]


def parent_of(pid: int) -> int | None:
    """Returns the pid of a process's parent; None if the process is gone."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return None
    return int(stat.rpartition(")")[2].split()[1])


def descendants(root: int) -> dict[int, int]:
    """Returns the parent of every descendant of a process, by pid; parents come first."""
    children: dict[int | None, list[int]] = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        children.setdefault(parent_of(pid), []).append(pid)
    found: dict[int, int] = {}
    pending = [root]
    while pending:
        parent = pending.pop()
        below = children.pop(parent, [])
        found |= dict.fromkeys(below, parent)
        pending += below
    return found


def main(arguments: list[str]) -> NoReturn:
    """Runs the program to its end, then ends its descendants, then exits as the program did."""
    parent, pipe, command = int(arguments[0]), int(arguments[1]), arguments[2:]
    # Under nohup KILL_TREE is inherited as ignored, and an ignored signal may be discarded.
    signal.signal(KILL_TREE, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    prctl(_PR_SET_CHILD_SUBREAPER, 1)
    die_with_parent(parent, KILL_TREE)
    os.set_inheritable(pipe, False)
    program = _start(command)
    with suppress(BrokenPipeError):
        os.write(pipe, str(program).encode())
    os.close(pipe)
    exit_code = _wait(program)
    # Orphans of a shell that ended on SIGTERM get the time to leave the fleet cleanly.
    _end_descendants(0.0 if exit_code == -signal.SIGKILL else _ORPHAN_GRACE_S)
    if exit_code < 0:
        _die_of(-exit_code)
    sys.exit(exit_code)


def _start(command: list[str]) -> int:
    reaper = os.getpid()
    if pid := os.fork():
        return pid
    try:
        os.setpgid(0, 0)  # a script that signals its own group must not hit the reaper
        die_with_parent(reaper, signal.SIGKILL)
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        os.execvp(command[0], command)
    except OSError as error:
        os.write(2, f"{command[0]} cannot be started: {error.strerror}\n".encode(errors="replace"))
    finally:
        os._exit(_EXIT_NOT_STARTED)


def _wait(program: int) -> int:
    """Forwards signals until the program ends; returns its exit code, negative for a signal."""
    while True:
        number = signal.sigwait(_SIGNALS)
        if number != signal.SIGCHLD:
            os.kill(program, signal.SIGKILL if number == KILL_TREE else number)
        if number == KILL_TREE:
            _end_descendants(0.0)
            return -signal.SIGKILL
        if (exit_code := _reap().get(program)) is not None:
            return exit_code


def _reap() -> dict[int, int]:
    """Collects the children that have ended; returns their exit codes by pid."""
    ended = {}
    with suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            ended[child[0]] = os.waitstatus_to_exitcode(child[1])
    return ended


def _end_descendants(grace_s: float) -> None:
    """Sends SIGTERM to orphans and, after the grace, SIGKILL to all, until none is left."""
    deadline = time.monotonic() + grace_s
    terminated: set[int] = set()
    while left := descendants(os.getpid()):
        is_late = time.monotonic() >= deadline
        for pid, parent in left.items():
            if is_late or (parent == os.getpid() and pid not in terminated):
                terminated.add(pid)
                with suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL if is_late else signal.SIGTERM)
        if time.monotonic() >= deadline + _ORPHAN_GRACE_S:
            return  # another user's process, or one that is stuck in the kernel
        received = signal.sigtimedwait(_SIGNALS, _POLL_S)
        if received is not None and received.si_signo == KILL_TREE:
            deadline = min(deadline, time.monotonic())
        _reap()


def _die_of(number: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the program's core file is the one to keep
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(os.getpid(), number)


if __name__ == "__main__":
    main(sys.argv[1:])
