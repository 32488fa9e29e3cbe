"""Reaches a cluster through kubectl, which knows the kubeconfig's credentials and proxies."""

import http.client
import json
import socket
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Final

from decoupled_diloco.errors import DilocoError, Reason, UsageError
from diloco_fleet.admin.kubernetes.errors import failure_of, refusal_of, without_log

_CALL_S: Final = 10.0
_LOGIN_S: Final = 120.0
"""Time for the first request, for which a credential plugin may have to ask the user."""

_TETHERED: Final = 'exec 3<&0; (read _ <&3; kill 0) >/dev/null 2>&1 & exec "$@" </dev/null 3<&-'
"""Runs a command until its standard input closes, which also happens if this process is killed."""


class Kubectl:
    """A namespace in a kubeconfig context, which is empty for the current one. Close it after use.

    Requests go through one ``kubectl proxy`` on a private socket, so credentials are fetched once.

    Raises:
        UsageError: ENGINE_UNAVAILABLE if kubectl is missing or knows no such cluster.
    """

    def __init__(self, namespace: str, context: str) -> None:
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

    def run(self, what: str, *arguments: str, timeout_s: float) -> tuple[int | None, str]:
        """Runs ``kubectl exec`` or the like.

        Returns:
            The remote command's exit code, or None if the connection ended without one, and its
            output. That includes the standard error only after a failure.

        Raises:
            DilocoError: FAULT_IMPOSSIBLE after the timeout, or as `failure_of`.
        """
        try:
            done = subprocess.run(
                (*self._command, *arguments), stdin=subprocess.DEVNULL, capture_output=True,
                timeout=timeout_s, check=False, start_new_session=True,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            message = f"a command in {what} does not end within {timeout_s:g} s"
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
