"""The container engine's host: signals container processes and runs network tools."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from decoupled_diloco.errors import DilocoError
from diloco_fleet.chaos import pidfd
from diloco_fleet.chaos.undo import impossible, not_found

_PROCESSES: Final = Path("/proc")
_COMMAND_S: Final = 20.0


class Host:
    """The local machine, which runs the container engine."""

    def refusal(self, *probe: str) -> str:
        """Returns why this host cannot signal processes or shape links; empty if it can.

        Args:
            *probe: the queueing discipline to test, as arguments of ``tc qdisc add ... root``.
                Empty if only signals are needed.
        """
        if sys.platform != "linux":
            return "it needs to run on the Linux host of the engine"
        if os.geteuid() != 0:
            return "it needs root on the host of the engine"
        if not probe:
            return ""
        if why := self.missing("nsenter", "unshare", "tc", "ip"):
            return why
        lacking = f"the kernel of the host has no {probe[0]} (sch_{probe[0]}): "
        return self.trial("tc", "qdisc", "add", "dev", "lo", "root", *probe, lacking=lacking)

    def trial(self, *command: str, lacking: str = "") -> str:
        """Runs a program in a new network namespace, and returns why it failed, if it did.

        The message names a missing capability, and otherwise begins with ``lacking``.
        """
        try:
            self.run("unshare", "--net", *command)
        except DilocoError as error:
            if "unshare failed" in error.message:
                lacking = "SYS_ADMIN is missing: "
            elif "not permitted" in error.message or "Permission denied" in error.message:
                lacking = "NET_ADMIN is missing: "
            return lacking + error.message
        return ""

    def missing(self, *programs: str) -> str:
        """Returns a message that names the first missing program; empty if all exist."""
        for program in programs:
            if shutil.which(program) is None:
                return f"it needs the program {program} on the host of the engine"
        return ""

    def owns(self, pid: int, container_id: str) -> bool:
        """Returns whether a local process belongs to a container.

        The result is False if the engine runs on another machine or the process has exited.
        """
        try:
            return container_id in (_PROCESSES / str(pid) / "cgroup").read_text(encoding="utf-8")
        except OSError:
            return False

    def shares_network(self, pid: int) -> bool:
        """Returns whether a process shares our network namespace."""
        try:
            theirs = (_PROCESSES / str(pid) / "ns" / "net").stat()
        except OSError:
            return False
        return theirs.st_ino == (_PROCESSES / "thread-self" / "ns" / "net").stat().st_ino

    def signal(self, pid: int, container_id: str, number: signal.Signals) -> None:
        """Signals a container's process, and never another process that has reused its pid.

        Raises:
            DilocoError: TARGET_NOT_FOUND, FAULT_IMPOSSIBLE without permission.
        """
        try:
            with pidfd.opened(pid, lambda: self.owns(pid, container_id)) as process:
                pidfd.send_signal(process, number)
        except ProcessLookupError as error:
            raise not_found(f"process {pid} is not in the container on this machine") from error
        except PermissionError as error:
            raise impossible(f"no permission to signal process {pid} of a container") from error

    def run(self, *command: str) -> str:
        """Runs a program and returns its standard output.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE with the program's error output.
        """
        try:
            done = subprocess.run(
                command, capture_output=True, text=True, check=False, timeout=_COMMAND_S
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise impossible(f"{command[0]}: {error}") from error
        if done.returncode != 0:
            output = " ".join(done.stderr.split()) or f"exit code {done.returncode}"
            raise impossible(f"{command[0]}: {output}")
        return done.stdout
