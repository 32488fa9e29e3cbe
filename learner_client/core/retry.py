"""Classifies errors as transient or fatal, and computes retry delays."""

import re
from typing import Final

from decoupled_diloco.errors import DilocoError, Reason

_SURVIVED: Final = frozenset({Reason.INTERNAL, Reason.UNIMPLEMENTED, Reason.STORE_LOST})
"""Synchronizer faults that a learner retries, although the error catalogue marks them as final."""

RECOVERY_ATTEMPTS: Final = 3
"""How many times a learner requests a peer's inner state before it trains without one."""

REJOIN: Final = frozenset({Reason.UNKNOWN_LEARNER, Reason.STALE_TERM, Reason.LEASE_LOST})
"""The synchronizer does not recognize this incarnation, so the learner must join again."""

LEAVES: Final = frozenset(
    {Reason.FENCED, Reason.NOT_LEADING, Reason.PERMISSION_DENIED, Reason.IDENTITY_MISMATCH}
)
"""Rejections of a push that end the whole connection, not just that push."""

LOST_PEER: Final = re.compile(
    r"Dist(Network|Store)Error|Rendezvous(Connection|Timeout)Error"
    r"|ncclRemoteError|remote process exited|Watchdog caught collective operation timeout"
    r"|(?i:gloo).*(by peer|Read error|Broken pipe|Socket.* closed|Timed out|connectFullMesh)"
)
"""Matches the error of a rank that has lost another rank."""

_KILLED: Final = re.compile(r"DistBackendError|killed by signal: (Killed|Terminated)")
"""Matches an aborted collective, and the error of a DataLoader whose worker was stopped."""


def is_fatal(error: DilocoError) -> bool:
    """Whether an error is permanent, so that the process must stop and report it."""
    return not error.entry.retry and error.reason not in _SURVIVED


class Backoff:
    """Exponential backoff with full jitter: each delay is uniform below a bound that doubles.

    Args:
        first_s: bound of the first wait, seconds.
        most_s: greatest bound, seconds.
    """

    def __init__(self, *, first_s: float = 0.1, most_s: float = 2.0) -> None:
        self._first_s = first_s
        self._most_s = most_s
        self._num_failures = 0

    def failed(self, random: float) -> float:
        """Returns how long to wait, seconds, from ``random`` in [0, 1)."""
        bound = min(self._most_s, self._first_s * 2.0 ** min(self._num_failures, 62))
        self._num_failures += 1
        return bound * random

    def succeeded(self) -> None:
        """Resets the bound."""
        self._num_failures = 0


def is_own_failure(error: BaseException | None) -> bool:
    """Whether the script's own code has raised, so that its data may be the cause."""
    if not isinstance(error, Exception) or isinstance(error, DilocoError):
        return False
    return not (LOST_PEER.search(repr(error)) or _KILLED.search(repr(error)))
