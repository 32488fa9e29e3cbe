"""Runs a command that may start processes of its own, and leaves none of them behind.

``python -m diloco_fleet.local.process_tree PARENT_PID PIPE PROGRAM ARGUMENT...`` starts the
program, writes its pid to the descriptor PIPE, and ends as the program did once all of its
descendants are gone. A process group would not do: torchrun starts each worker in a session of its
own. This process is a Linux subreaper instead, so orphaned descendants become its children.

SIGTERM is forwarded to the program. ``KILL_TREE`` and the death of the parent kill the whole tree.
"""

import math
import os
import resource
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NoReturn

from decoupled_diloco.processes import adopt_orphans, end_descendants, reap
from diloco_fleet.local.launch import die_with_parent

KILL_TREE: Final = signal.SIGHUP
"""Asks the reaper to kill the program and all of its descendants."""

_SIGNALS: Final = frozenset({signal.SIGCHLD, signal.SIGTERM, KILL_TREE})
_ORPHAN_GRACE_S: Final = 10.0
_EXIT_NOT_STARTED: Final = 127


def reaper_command(command: Iterable[str], pipe: int) -> list[str]:
    """Returns the command that runs ``command`` under a reaper, which writes its pid to a pipe."""
    # -P: files in the command's working directory must not shadow the reaper's imports.
    return [sys.executable, "-Pm", __name__, str(os.getpid()), str(pipe), *command]


def main(parent: int, pipe: int, command: list[str]) -> NoReturn:
    """Runs the program to its end, then ends its descendants, then exits as the program did."""
    # Under nohup KILL_TREE is inherited as ignored, and an ignored signal may be discarded.
    signal.signal(KILL_TREE, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    adopt_orphans()
    die_with_parent(parent, KILL_TREE)
    os.set_inheritable(pipe, False)
    program = _start(command)
    with suppress(BrokenPipeError):
        os.write(pipe, str(program).encode())
    os.close(pipe)
    exit_code, is_stopped = _wait(program)
    # A shell ends on SIGTERM at once, and leaves behind a script that still has to save. The
    # supervisor bounds a stop that it requested.
    grace_s = math.inf if is_stopped else _ORPHAN_GRACE_S
    end_descendants(0.0 if exit_code == -signal.SIGKILL else grace_s, _wait_for_kill)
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


def _wait(program: int) -> tuple[int, bool]:
    """Forwards signals until the program ends.

    Returns:
        Its exit code, negative for a signal, and whether the supervisor asked it to stop.
    """
    is_stopped = False
    while True:
        number = signal.sigwait(_SIGNALS)
        if number == KILL_TREE:
            return -signal.SIGKILL, True
        if number == signal.SIGTERM:
            is_stopped = True
            os.kill(program, number)
        if (exit_code := reap().get(program)) is not None:
            return exit_code, is_stopped


def _wait_for_kill(timeout_s: float) -> bool:
    """Waits for a signal; returns whether it was ``KILL_TREE``."""
    received = signal.sigtimedwait(_SIGNALS, timeout_s)
    return received is not None and received.si_signo == KILL_TREE


def _die_of(number: int) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # the program's core file is the one to keep
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(os.getpid(), number)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
