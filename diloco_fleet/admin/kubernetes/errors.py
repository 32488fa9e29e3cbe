"""Translates Kubernetes API errors into DilocoError."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from decoupled_diloco.errors import DilocoError, Reason

_FORBIDDEN: Final = 403
_NOT_FOUND: Final = 404
_CONFLICT: Final = 409
_HELD_UP: Final = 429
_NOT_RUNNING: Final = (
    "does not have a host assigned",
    "pod does not exist",
    "container not found",
    "CONTAINER_EXITED",
    "container is not created or running",
    "cannot exec in a stopped",
)
"""Messages by which API server, kubelet and runtimes report a stopped container.

No status code identifies this case.
"""


class ConflictError(DilocoError):
    """An object already exists or has changed."""


class HeldUpError(DilocoError):
    """A disruption budget does not allow it now."""


@contextmanager
def cluster_errors(what: str) -> Iterator[None]:
    """Translates the errors of calls to the cluster.

    Raises:
        ConflictError: for a conflict.
        HeldUpError: a disruption budget blocks the eviction.
        DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE or FAULT_IMPOSSIBLE.
    """
    import urllib3
    from kubernetes.client.exceptions import ApiException

    try:
        yield
    except ApiException as error:
        raise _translate(error, what) from error
    except (urllib3.exceptions.HTTPError, OSError) as error:
        raise DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the cluster does not answer for {what}: {error}"
        ) from error


def command_not_run(what: str, text: str) -> DilocoError:
    """Returns the error for a command that the cluster accepted but could not run.

    The reason is TARGET_NOT_FOUND if the container is not running, otherwise FAULT_IMPOSSIBLE.
    """
    if _is_not_running(text):
        return DilocoError(Reason.TARGET_NOT_FOUND, f"{what} does not run now: {text}")
    return DilocoError(Reason.FAULT_IMPOSSIBLE, f"no command can be run in {what}: {text}")


def _is_not_running(text: str) -> bool:
    return any(words in text for words in _NOT_RUNNING)


def _translate(error: Any, what: str) -> DilocoError:  # noqa: ANN401 - its package may be missing
    text = _message(error)
    status = error.status or _status_of_handshake(text)
    if _is_not_running(text):
        return command_not_run(what, text)
    if status == _NOT_FOUND:
        return DilocoError(Reason.TARGET_NOT_FOUND, f"{what} is gone: {text}")
    if status == _CONFLICT:
        return ConflictError(Reason.CONFIG_CONFLICT, f"{what} has changed: {text}")
    if status == _HELD_UP:
        return HeldUpError(Reason.FAULT_IMPOSSIBLE, f"{what} cannot be evicted now: {text}")
    if status == _FORBIDDEN:
        return DilocoError(Reason.FAULT_IMPOSSIBLE, f"no permission for {what}: {text}")
    if not status or status >= 500 or status == 401:
        return DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the cluster does not answer for {what}: {text}"
        )
    return DilocoError(Reason.FAULT_IMPOSSIBLE, f"the cluster rejected a call for {what}: {text}")


def _message(error: Any) -> str:  # noqa: ANN401 - see above
    text = _message_in(error.body)
    if not text:
        # A rejected WebSocket handshake reports its status, headers and body in one string.
        text, *rest = str(error.reason).split(" -+-+- ", 2)
        if len(rest) == 2:
            text += f": {_message_in(rest[1]) or rest[1]}"
    return " ".join(text.split())


def _message_in(body: str | bytes | None) -> str:
    """The message of a Status in JSON; empty for anything else."""
    try:
        return str(json.loads(body or "")["message"])
    except (TypeError, ValueError, KeyError):
        return ""


def _status_of_handshake(text: str) -> int:
    """Returns the HTTP status of a rejected WebSocket handshake; 0 if it is unknown."""
    found = re.search(r"\bstatus (\d+)\b", text)
    return int(found[1]) if found else 0
