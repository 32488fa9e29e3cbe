"""Reaches a cluster through kubectl, which knows the kubeconfig's credentials and proxies.

The errors of kubectl and of the Kubernetes API become `DilocoError`.
"""

import http.client
import json
import re
import socket
import subprocess
import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing
from http import HTTPStatus
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.local.plan import free_ports

_CALL_S: Final = 10.0
_COMMAND_S: Final = 30.0
_LOGIN_S: Final = 120.0
"""Time for the first request, for which a credential plugin may have to ask the user."""

_TETHERED: Final = 'exec 3<&0; (read _ <&3; kill 0) >/dev/null 2>&1 & exec "$@" </dev/null 3<&-'
"""Runs a command until its standard input closes, which also happens if this process is killed."""

_LOG: Final = re.compile(r"(?m)^[IWE]\d{4} .*\n?")
_EXITED: Final = re.compile(r"command terminated with exit code (\d+)\n?\Z")
_NOT_RUNNING: Final = re.compile(
    r"does not have a host assigned|pod does not exist|container not found|CONTAINER_EXITED"
    r"|container is not created or running|cannot exec in a stopped|in a completed pod"
    r"|\(NotFound\)|pods \S+ not found"
)
"""Messages by which API server, kubelet and runtimes report a stopped container.

No status code identifies this case.
"""
_UNREACHABLE: Final = re.compile(
    r"Unable to connect to the server|connection to the server \S+ was refused|must be logged in"
)
_BROKEN_OFF: Final = re.compile(r"error stream|websocket: close|unexpected EOF|connection reset")

_PAUSE_S: Final = 0.5
_START_S: Final = 30.0


class Kubectl:
    """A namespace in a kubeconfig context, which is empty for the current one. Close it after use.

    Requests go through one ``kubectl proxy`` on a private socket, so credentials are fetched once.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if kubectl is missing or knows no such cluster.
    """

    def __init__(self, namespace: str, context: str) -> None:
        self.namespace = namespace
        self.context = context
        self._command = ("kubectl", f"--namespace={namespace}", f"--context={context}")
        self._timeout_s = _LOGIN_S
        with ExitStack() as stack:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="diloco-")))
            self._socket = str(folder / "api")
            log = stack.enter_context((folder / "log").open("w"))
            flags = (f"--unix-socket={self._socket}", "--append-server-path")
            proxy = stack.enter_context(self.start("proxy", *flags, log=log))
            assert proxy.stdout is not None
            if not proxy.stdout.readline():
                raise UsageError(
                    Reason.ENGINE_UNAVAILABLE,
                    f"no cluster is known: {without_log((folder / 'log').read_text())}; install "
                    "kubectl if it is missing, set KUBECONFIG, and name a context from `kubectl "
                    "config get-contexts` with --context, or for up and down in clusters.yaml",
                )
            self.close = stack.pop_all().close

    def start(self, *arguments: str, log: IO[str] | int) -> subprocess.Popen[str]:
        """Starts kubectl. It ends when its standard input is closed.

        It has a session of its own, so that faults can still be undone after Ctrl-C.
        """
        command = ("/bin/sh", "-c", _TETHERED, "sh", *self._command, *arguments)
        pipe = subprocess.PIPE
        return subprocess.Popen(
            command, stdin=pipe, stdout=pipe, stderr=log, errors="replace", start_new_session=True
        )

    def in_context(self, what: str) -> str:
        """Names an object with its context, for messages."""
        return f"{what} of context {self.context}" if self.context else what

    def execute(self, pod: str, container: str, command: Sequence[str]) -> tuple[int | None, str]:
        """Runs a command in a container.

        Returns:
            The command's exit code, or None if the connection ended without one, and its
            output. That includes the standard error only after a failure.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE after the timeout, or as `failure_of`.
        """
        what = self.in_context(f"pod {pod}")
        arguments = ("exec", pod, f"--container={container}", "--", *command)
        try:
            done = subprocess.run(
                (*self._command, *arguments), stdin=subprocess.DEVNULL, capture_output=True,
                timeout=_COMMAND_S, check=False, start_new_session=True,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            message = f"a command in {what} does not end within {_COMMAND_S:g} s"
            raise DilocoError(Reason.FAULT_IMPOSSIBLE, message) from None
        output = done.stdout.decode(errors="replace")
        if done.returncode == 0:
            return 0, output
        code, text = failure_of(what, done.stderr.decode(errors="replace"))
        return code, output + text

    def request(self, what: str, method: str, path: str, body: object = None) -> bytes:
        """Makes one request to the API, and returns the answer. A PATCH is a strategic merge.

        Raises:
            DilocoError: ENGINE_UNAVAILABLE, or as `refusal_of`.
        """
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        content = None if body is None else json.dumps(body)
        try:
            with closing(http.client.HTTPConnection("localhost")) as connection:
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.settimeout(self._timeout_s)
                connection.sock.connect(self._socket)
                connection.request(method, path, content, {"Content-Type": f"application/{kind}"})
                response = connection.getresponse()
                answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise refusal_of(what, 0, str(error).encode()) from error
        self._timeout_s = _CALL_S
        if response.status >= http.HTTPStatus.MULTIPLE_CHOICES:
            raise refusal_of(what, response.status, answer)
        return answer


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


class ConflictError(DilocoError):
    """An object already exists or has changed."""


class HeldUpError(DilocoError):
    """A disruption budget does not allow it now."""


def without_log(text: str) -> str:
    """Returns what kubectl has told the user, on one line."""
    return " ".join(_LOG.sub("", text).split())


def failure_of(what: str, text: str) -> tuple[int | None, str]:
    """Reads the standard error of a ``kubectl exec`` that has failed.

    Returns:
        The command's exit code and standard error, or None and nothing if the connection broke.

    Raises:
        DilocoError: the command did not begin. TARGET_NOT_FOUND if the container is not running,
            ENGINE_UNAVAILABLE, or else FAULT_IMPOSSIBLE.
    """
    if exited := _EXITED.search(text):
        return int(exited[1]), _LOG.sub("", text[: exited.start()])
    text = without_log(text)
    if _NOT_RUNNING.search(text):
        raise DilocoError(Reason.TARGET_NOT_FOUND, f"{what} does not run now: {text}")
    if _UNREACHABLE.search(text):
        raise refusal_of(what, 0, text.encode())
    if _BROKEN_OFF.search(text):
        return None, ""
    raise DilocoError(Reason.FAULT_IMPOSSIBLE, f"no command can be run in {what}: {text}")


def refusal_of(what: str, status: int, body: bytes) -> DilocoError:
    """Returns the error for an answer of the API, or with status 0 for the lack of one."""
    try:
        text = without_log(json.loads(body)["message"])
    except TypeError, ValueError, KeyError:
        text = without_log(body.decode(errors="replace"))
    if status == HTTPStatus.NOT_FOUND:
        return DilocoError(Reason.TARGET_NOT_FOUND, f"{what} is gone: {text}")
    if status == HTTPStatus.CONFLICT:
        return ConflictError(Reason.CONFIG_CONFLICT, f"{what} has changed: {text}")
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return HeldUpError(Reason.FAULT_IMPOSSIBLE, f"{what} cannot be evicted now: {text}")
    if status == HTTPStatus.FORBIDDEN:
        return DilocoError(Reason.FAULT_IMPOSSIBLE, f"no permission for {what}: {text}")
    if status in {0, HTTPStatus.UNAUTHORIZED} or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the cluster does not answer for {what}: {text}"
        )
    return DilocoError(Reason.FAULT_IMPOSSIBLE, f"the cluster rejected a call for {what}: {text}")
