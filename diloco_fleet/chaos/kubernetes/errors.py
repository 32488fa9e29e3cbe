"""Errors of a cluster's API in our words."""

from __future__ import annotations

import json
from collections.abc import Callable
from itertools import pairwise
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
"""How API server, kubelet and runtimes say that a container does not run; no status tells that."""


class ConflictError(DilocoError):
    """Somebody else was faster: an object is there already, or is another one now."""


class HeldUpError(DilocoError):
    """A disruption budget does not allow it now."""


def call_cluster(work: Callable[[], Any], what: str) -> Any:  # noqa: ANN401 - whatever it answers
    """Asks a cluster for something.

    Raises:
        ConflictError: for a conflict.
        HeldUpError: where a disruption budget holds it up.
        DilocoError: TARGET_NOT_FOUND, ENGINE_UNAVAILABLE or FAULT_IMPOSSIBLE with its words.
    """
    import urllib3
    from kubernetes.client.exceptions import ApiException

    try:
        return work()
    except ApiException as error:
        raise _in_our_words(error, what) from error
    except (urllib3.exceptions.HTTPError, OSError) as error:
        raise DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the cluster does not answer for {what}: {error}"
        ) from error


def command_not_run(what: str, said: str) -> DilocoError:
    """The error for a command that a cluster has accepted, and then could not run.

    TARGET_NOT_FOUND where its container does not run, else FAULT_IMPOSSIBLE.
    """
    if _says_not_running(said):
        return DilocoError(Reason.TARGET_NOT_FOUND, f"{what} does not run now: {said}")
    return DilocoError(Reason.FAULT_IMPOSSIBLE, f"no command can be run in {what}: {said}")


def _says_not_running(said: str) -> bool:
    return any(words in said for words in _NOT_RUNNING)


def _in_our_words(error: Any, what: str) -> DilocoError:  # noqa: ANN401 - its package may be missing
    said = _message(error)
    status = error.status or _status_of_handshake(said)
    if _says_not_running(said):
        return command_not_run(what, said)
    if status == _NOT_FOUND:
        return DilocoError(Reason.TARGET_NOT_FOUND, f"{what} is gone: {said}")
    if status == _CONFLICT:
        return ConflictError(Reason.CONFIG_CONFLICT, f"{what} is another one now: {said}")
    if status == _HELD_UP:
        return HeldUpError(Reason.FAULT_IMPOSSIBLE, f"{what} cannot be evicted now: {said}")
    if status == _FORBIDDEN:
        return DilocoError(Reason.FAULT_IMPOSSIBLE, f"no right to {what}: {said}")
    if not status or status >= 500 or status == 401:
        return DilocoError(
            Reason.ENGINE_UNAVAILABLE, f"the cluster does not answer for {what}: {said}"
        )
    return DilocoError(Reason.FAULT_IMPOSSIBLE, f"the cluster refuses it for {what}: {said}")


def _message(error: Any) -> str:  # noqa: ANN401 - see above
    said = _message_in(error.body)
    if not said:
        # Of a web socket that was refused: its status, headers and body.
        said, *rest = str(error.reason).split(" -+-+- ", 2)
        if len(rest) == 2:
            said += f": {_message_in(rest[1]) or rest[1]}"
    return " ".join(said.split())


def _message_in(body: str | bytes | None) -> str:
    """The message of a Status in JSON; empty for anything else."""
    try:
        return str(json.loads(body or "")["message"])
    except (TypeError, ValueError, KeyError):
        return ""


def _status_of_handshake(said: str) -> int:
    """The status with which a web socket was refused; 0 where that is not told."""
    words = said.split()
    found = [
        int(after) for before, after in pairwise(words) if before == "status" and after.isdigit()
    ]
    return found[0] if found else 0
