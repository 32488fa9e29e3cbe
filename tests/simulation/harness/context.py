"""The context that a servicer gets when it is called without gRPC."""

from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

import grpc

Metadata = Sequence[tuple[str, str | bytes]]


class AbortedError(Exception):
    """Ends a handler, as ``grpc.aio`` does it."""


class MemoryContext:
    """The part of ``grpc.aio.ServicerContext`` that our servicers use, without authentication.

    Attributes:
        done_callbacks: for the caller to run when the call is over.
    """

    def __init__(self) -> None:
        self.done_callbacks: list[Callable[[MemoryContext], None]] = []
        self._trailing_metadata: Metadata = ()
        self._code = grpc.StatusCode.OK
        self._details = ""

    async def abort(
        self, code: grpc.StatusCode, details: str = "", trailing_metadata: Metadata = ()
    ) -> NoReturn:
        """Ends the call with an error; always raises."""
        self._code = code
        self._details = details
        self._trailing_metadata = tuple(trailing_metadata) or self._trailing_metadata
        raise AbortedError

    def trailing_metadata(self) -> Metadata:
        """Returns the metadata sent with the status."""
        return self._trailing_metadata

    def invocation_metadata(self) -> Metadata:
        """Returns no metadata, because requests carry none."""
        return ()

    def code(self) -> grpc.StatusCode:
        """Status of the call."""
        return self._code

    def details(self) -> str:
        """Message of the status."""
        return self._details

    def peer(self) -> str:
        """Returns a fixed peer address."""
        return "memory:"

    def auth_context(self) -> Mapping[str, Sequence[bytes]]:
        """Returns an empty context, because in-memory calls are not authenticated."""
        return {}

    def add_done_callback(self, callback: Callable[[MemoryContext], None]) -> None:
        """Adds to ``done_callbacks``."""
        self.done_callbacks.append(callback)
