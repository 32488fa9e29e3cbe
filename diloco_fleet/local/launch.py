"""Executes a program that is killed when its parent dies.

``python -m diloco_fleet.local.launch PARENT_PID PROGRAM ARGUMENT...`` asks the kernel for SIGKILL
on the parent's death and then executes the program, so no learner outlives its supervisor. This is
a separate program because a parent with threads cannot safely run code between fork and exec. On
systems other than Linux, it only executes the program.
"""

import os
import signal
import sys
from typing import Final

from decoupled_diloco.processes import prctl

_PR_SET_PDEATHSIG: Final = 1


def launch_command(command: list[str]) -> list[str]:
    """Wraps ``command`` so that it is killed when this process dies."""
    return [sys.executable, "-m", "diloco_fleet.local.launch", str(os.getpid()), *command]


def die_with_parent(parent: int, number: signal.Signals) -> None:
    """Asks the kernel for a signal at the death of the parent; exits if it is dead already."""
    prctl(_PR_SET_PDEATHSIG, number)
    if os.getppid() != parent:
        os._exit(1)


def main(parent: int, command: list[str]) -> None:
    """Requests SIGKILL on the parent's death, then executes the program."""
    if sys.platform == "linux":
        die_with_parent(parent, signal.SIGKILL)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
