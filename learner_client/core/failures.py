"""Tells an error of the script from one that a preemption has caused."""

from __future__ import annotations

import re
from typing import Final

from decoupled_diloco.errors import DilocoError

LOST_PEER: Final = re.compile(
    r"Dist(Network|Store)Error|Rendezvous(Connection|Timeout)Error"
    r"|ncclRemoteError|remote process exited|Watchdog caught collective operation timeout"
    r"|(?i:gloo).*(by peer|Read error|Broken pipe|Socket.* closed|Timed out|connectFullMesh)"
)
"""Matches the error of a rank that has lost another rank."""

_KILLED: Final = re.compile(r"DistBackendError|killed by signal: (Killed|Terminated)")
"""Matches an aborted collective, and the error of a DataLoader whose worker was stopped."""


def is_own_failure(error: BaseException | None) -> bool:
    """Whether the script's own code has raised, so that its data may be the cause."""
    if not isinstance(error, Exception) or isinstance(error, DilocoError):
        return False
    return not (LOST_PEER.search(repr(error)) or _KILLED.search(repr(error)))
