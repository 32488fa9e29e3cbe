"""Translates the errors of kubectl and of the Kubernetes API into DilocoError."""

import json
import re
from http import HTTPStatus
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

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
