"""Starts programs in a network namespace that has nothing but loopback.

Ray asks the metadata addresses of several clouds when it starts, and its ports run anybody's code.
"""

import contextlib
import os
import signal
import subprocess
from pathlib import Path

from benchmarks.harness.process import Process
from tests.support.programs import report_missing, require
from tests.trainers.launched import Launched

UNSHARE = ("unshare", "--user", "--map-root-user", "--net")


class Isolated(Launched):
    """A `Launched` whose programs all share one such namespace, and end with ``stack``."""

    def __init__(self, stack: contextlib.ExitStack, folder: Path, **variables: str) -> None:
        super().__init__(folder, **variables)
        require("ip", "Debian has it in the package iproute2")
        if subprocess.run([*UNSHARE, "true"], check=False).returncode:
            report_missing("namespaces", "Ray runs only in a network namespace; allow `unshare`")
        hold = [*UNSHARE, "sh", "-c", "ip link set lo up && echo ready && exec cat"]
        self._stack = stack
        self._holder = Process(stack, hold, folder / "namespace")
        self._holder.wait_until(lambda: "ready" in self._holder.output(), "the namespace")
        self._namespace = os.readlink(f"/proc/{self._holder.pid}/ns/net")
        assert self._namespace != os.readlink("/proc/self/ns/net")
        stack.callback(self._kill_all)

    def call(self, *command: object) -> str:
        return super().call(*self._inside(command))

    def started(self, *command: object) -> contextlib.AbstractContextManager[Process]:
        return super().started(*self._inside(command))

    def beside(self, name: str, *command: object) -> Process:
        """Starts a further program."""
        stem = self._folder / name
        return Process(self._stack, self._inside(command), stem, self._variables, cwd=self._folder)

    def pids(self) -> set[int]:
        """Every process in the namespace. All of them descend from this object's programs."""
        found = set()
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/ns/net") == self._namespace:
                    found.add(int(pid))
        return found - {self._holder.pid}

    def _inside(self, command: tuple[object, ...]) -> list[object]:
        pid = self._holder.pid
        devices = Path(f"/proc/{pid}/net/dev").read_text().splitlines()[2:]
        assert [x.partition(":")[0].strip() for x in devices] == ["lo"]
        return ["nsenter", f"--target={pid}", "--user", "--net", "--preserve-credentials", *command]

    def _kill_all(self) -> None:
        for pid in self.pids():
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
