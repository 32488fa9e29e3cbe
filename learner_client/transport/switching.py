"""A transport that can be redirected from one synchronizer to another."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from learner_client.transport.base import Transport


class SwitchingTransport:
    """A ``Transport`` that connects on its first call and disconnects when it is redirected.

    Args:
        connect: opens the transport to an address, within the event loop.
        address: the initial address.

    Attributes:
        open: opens a separate transport to an address. The caller must close it.
        address: the current address.
    """

    def __init__(self, connect: Callable[[str], Transport], address: str) -> None:
        self.open = connect
        self.address = address
        self._calls: Transport | None = None

    def __getattr__(self, name: str) -> Any:  # noqa: ANN401 - any member of a transport
        """Returns a member of the current transport. Do not keep it across a switch."""
        return getattr(self.current(), name)

    def current(self) -> Transport:
        """Returns the transport to the current address, and opens it if need be."""
        if self._calls is None:
            self._calls = self.open(self.address)
        return self._calls

    async def switch(self, address: str, calls: Transport) -> None:
        """Redirects future calls. Calls in flight end with ``UNAVAILABLE``.

        Args:
            address: the new address.
            calls: an open transport to that address. This object takes ownership of it.
        """
        left = self._calls
        self._calls = calls
        self.address = address
        if left is not None:
            await left.aclose()

    async def aclose(self) -> None:
        """See ``Transport``."""
        left = self._calls
        self._calls = None
        if left is not None:
            await left.aclose()
