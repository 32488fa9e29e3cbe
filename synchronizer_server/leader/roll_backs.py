"""Tracks the requests that wait for a fragment's rollback."""

from __future__ import annotations

import asyncio

from decoupled_diloco.errors import DilocoError, Reason
from decoupled_diloco.values.versions import Version


class RollBacks:
    """Pending rollbacks by fragment. Requests for the same fragment share one result."""

    def __init__(self) -> None:
        self._waiting: dict[int, asyncio.Future[Version]] = {}

    def wait(self, fragment: int) -> asyncio.Future[Version]:
        """Returns a future for the version that the rollback publishes."""
        if fragment not in self._waiting:
            self._waiting[fragment] = asyncio.get_running_loop().create_future()
        return self._waiting[fragment]

    def published(self, fragment: int, version: Version) -> None:
        """Completes the requests for a fragment that was rolled back."""
        waiting = self._waiting.pop(fragment, None)
        if waiting is not None:
            waiting.set_result(version)

    def failed(self, fragment: int, error: DilocoError) -> None:
        """Fails the requests for a fragment that cannot be rolled back."""
        waiting = self._waiting.pop(fragment, None)
        if waiting is not None:
            waiting.set_exception(error)
            waiting.exception()  # marks it as retrieved; all callers may have disconnected

    def ended(self) -> None:
        """Fails all requests, because no further round will open."""
        for fragment in list(self._waiting):
            self.failed(
                fragment,
                DilocoError(
                    Reason.DRAINING, f"merging ended before fragment {fragment} was rolled back"
                ),
            )
