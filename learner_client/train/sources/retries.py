"""Repeats a read from a server while its failure may pass."""

from __future__ import annotations

import errno
import logging
import time
from collections.abc import Callable
from typing import Final, TypeVar

logger = logging.getLogger(__name__)

ResultT = TypeVar("ResultT")

_PASSING: Final = frozenset(
    {
        *("ConnectionError", "TimeoutError", "FSTimeoutError"),
        *("ClientConnectionError", "ClientPayloadError", "HTTPClientError", "IncompleteReadError"),
    }
)
"""Names of error classes in Python, fsspec, aiohttp and botocore, which need not be installed."""
_FIRST_PAUSE_S: Final = 0.1
_LONGEST_PAUSE_S: Final = 5.0


def is_passing(error: BaseException | None) -> bool:
    """Whether an error, or its cause, is a lost connection, a timeout or an overloaded server."""
    if error is None:
        return False
    status = getattr(error, "status", None) or getattr(error, "code", None)
    if isinstance(response := getattr(error, "response", None), dict):
        status = response.get("ResponseMetadata", {}).get("HTTPStatusCode")
    return (
        (isinstance(status, int) and (status in {408, 429} or status >= 500))
        or getattr(error, "errno", None) in {errno.EBUSY, errno.ESTALE}
        or any(cls.__name__ in _PASSING for cls in type(error).__mro__)
        or is_passing(error.__cause__)
    )


def retried(name: str, read: Callable[[], ResultT], patience_s: float) -> ResultT:
    """Calls ``read`` until it succeeds, fails for good, or has failed for ``patience_s``."""
    deadline = None
    pause_s = _FIRST_PAUSE_S
    while True:
        try:
            return read()
        except Exception as error:
            if not is_passing(error) or (deadline is not None and time.monotonic() > deadline):
                raise
            if deadline is None:
                deadline = time.monotonic() + patience_s
                kind = type(error.__cause__ or error).__name__
                logger.warning("reading %s failed (%s); retrying for %g s", name, kind, patience_s)
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
