"""Keeps a local port forwarded to a pod, also when that pod is killed or replaced."""

import subprocess
import threading
from typing import Final

from diloco_fleet.admin.kubernetes.errors import without_log
from diloco_fleet.admin.kubernetes.kubectl import Kubectl
from diloco_fleet.local.plan import free_ports

_PAUSE_S: Final = 0.5
_START_S: Final = 30.0


class Forward:
    """Repeats ``kubectl port-forward``, which ends as soon as the pod refuses a connection.

    Use as a context manager, and call `wait` before the first connection.

    Attributes:
        address: where it listens, host:port.
    """

    def __init__(self, kubectl: Kubectl, pod: str, port: int) -> None:
        [own] = free_ports(0)
        self.address = f"127.0.0.1:{own}"
        self._kubectl = kubectl
        self._arguments = ("port-forward", "--address=127.0.0.1", f"pod/{pod}", f"{own}:{port}")
        self._failure = ""
        self._tried = threading.Event()
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._process: subprocess.Popen[str] | None = None
        self._thread = threading.Thread(target=self._repeat, name=f"to-{pod}", daemon=True)

    def __enter__(self) -> Forward:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._lock:
            self._closed.set()
            if self._process is not None and self._process.stdin is not None:
                self._process.stdin.close()
        self._thread.join()

    def wait(self) -> str:
        """Waits for the first attempt. Returns kubectl's message if that has failed."""
        return self._failure if self._tried.wait(_START_S) else "kubectl does not answer"

    def _repeat(self) -> None:
        while True:
            with self._lock:
                if self._closed.is_set():
                    return
                self._process = self._kubectl.start(*self._arguments, log=subprocess.STDOUT)
            with self._process as process:
                self._follow(process)
            self._tried.set()
            self._closed.wait(_PAUSE_S)

    def _follow(self, process: subprocess.Popen[str]) -> None:
        """Reads kubectl's output until it ends or is of no further use."""
        for line in process.stdout or ():
            if line.startswith("Forwarding from"):
                self._failure = ""
                self._tried.set()
            elif "error creating" in line:  # It outlives the loss of the pod's node.
                return
            elif not self._tried.is_set():
                self._failure = without_log(f"{self._failure} {without_log(line)}")
